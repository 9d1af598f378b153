"""Plays the agent of `agents.py` as each kind of rollout, behind one interface."""

import asyncio
import contextlib
from functools import partial

from quiesce import Job, Tool
from quiesce.gym import ProgramServer
from quiesce.jobs.agents import loop_of
from quiesce.jobs.programs import program_options
from quiesce.local import LocalJob, play
from quiesce.rollouts import read
from tests.features import agents
from tests.jobs.agents import TOOL, counter

TASK = {"name": "task"}


class Loops:
    def __init__(self, model, folder):
        self.model, self.folder = model, folder

    def agent(self, bonus):
        return partial(agents.loop, model=f"{self.model.url}/v1", bonus=bonus)

    def replayable(self, bonus):
        return loop_of(self.agent(bonus))

    def tools(self):
        return {"tools": {TOOL: Tool(counter, forkable=True)}}

    @contextlib.asynccontextmanager
    async def running(self, root, bonus=0, if_diverged="start_over"):
        options = {"policy_options": {"reset_cache": False}, "workers": 1, **self.tools()}
        async with Job(
            root, agent=self.agent(bonus), model=self.model.url, group_size=1,
            if_diverged=if_diverged, **options,
        ) as self.job:  # fmt: skip
            self.root, self.engine = root, self.job.engine
            yield self

    async def play(self):
        [[self.rollout]] = await self.job.play(1, [TASK])
        return self.rollout.reward

    def versions(self):
        return list(self.rollout.row["policy_version"])

    async def fork(self, turn, action=None):
        [fork] = await self.job.fork(self.rollout, turn=turn, actions=[action])
        return fork.reward


class Programs(Loops):
    def agent(self, bonus):
        return agents.program(self.folder / "image", bonus=bonus)

    def replayable(self, bonus):
        options = program_options(self.agent(bonus))
        servers = {"policy": self.model.url}
        return ProgramServer("agent", servers=servers, root=self.folder, token=None, **options)

    def tools(self):
        return {}


class LocalRollouts:
    def __init__(self, model, _folder):
        self.model = model

    def replayable(self, bonus):
        return partial(agents.local, model=f"{self.model.url}/v1", bonus=bonus)

    @contextlib.asynccontextmanager
    async def running(self, root, bonus=0, if_diverged="start_over"):
        self.job = LocalJob(root, list, keep_rollouts=root / "rollouts", if_diverged=if_diverged)
        self.root, self.engine = root, self.job.engine
        self._loop = partial(self.replayable(bonus), TASK)
        async with self.job.running():
            yield self

    async def play(self):
        return (await play(self.job, "p0", 0, self._loop, task=TASK))["reward"]

    def versions(self):
        return list(self.job.provenance("p0", 0).policy_version)

    async def fork(self, turn, **action):
        [parent] = await asyncio.to_thread(
            lambda: list(read(self.root, forkable=True, rollout_id="p0/0"))
        )
        result = await play(
            self.job, "f", 0, self._loop, task=TASK, parent=parent, turn=turn, **action
        )
        return result["reward"]


KINDS = {"loop": Loops, "program": Programs, "local": LocalRollouts}
