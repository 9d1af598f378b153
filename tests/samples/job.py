"""A job in simulated processes, on model servers whose tokens show which weights generated them."""

from __future__ import annotations

import asyncio
import contextlib

from attrs import evolve

from quiesce.controller import trajectories
from tests.branches import job as branches
from tests.harness.job import ask
from tests.harness.model import TOKENS, ModelServer
from tests.harness.network import Host
from tests.harness.processes import Process

CHAT = "http://policy/v1/chat/completions"
TURN_S = TOKENS + 1
TURNS = 4


class VersionedJob(branches.ForkableJob):
    """A job with one rollout of TURNS turns."""

    config = evolve(branches.ForkableJob.config, prepare_timeout_s=60, drain="none")
    group_size, url = 1, CHAT

    def __init__(self, root, *names, **settings):
        super().__init__(root, *names, **{"model": ModelServer()} | settings)

    def serve(self, name, app):
        self.network.hosts[name] = Host(Process(name), app)

    async def loop(self, task, http):
        """Play a rollout whose reward is 0 if any reply is truncated."""
        reward = 1.0
        for turn in range(TURNS):
            reply = await ask(http, self.url, {"model": "base", "messages": [{"content": [turn]}]})
            reward *= "x" * TOKENS in str(reply)
            await ask(http, "http://tools/add", {"n": 1})
        return {"reward": reward}

    async def until_turn(self, turns):
        """Start the job, and return in the middle of the generation that follows `turns` turns."""
        await self.start_trainer().restore()
        await asyncio.sleep(turns * TURN_S + TOKENS / 2)

    @contextlib.asynccontextmanager
    async def paused(self, **options):
        """Run the block inside a pause of the trainer's process."""
        entered, leave = asyncio.get_running_loop().create_future(), asyncio.Event()

        async def pause():
            async with self.trainer.engine.paused("weights", **options) as held:
                entered.set_result(held)
                await leave.wait()

        process = self.trainer.process
        pausing = process.start(pause())
        await asyncio.wait([entered, pausing], return_when=asyncio.FIRST_COMPLETED)
        if pausing.done():
            pausing.result()
        yield entered.result()
        leave.set()
        if process.state != "dead":
            await self.trainer.does(pausing)

    async def update(self, version, **options):
        async with self.paused(**options) as held:
            self.model.weights = version
            await asyncio.sleep(3)
            await self.trainer.does(held.set_policy_version(version))

    async def row(self):
        """Return the training row at the end, after checking that no label in it is wrong."""
        await self.ended()
        rl, step = self.trainer.rl, self.trainer.rl.step + 1
        await self.trainer.does(rl.claim(step, 1))
        [row] = (await self.trainer.does(rl.rows(step))).values()
        for sequence in trajectories(row):
            for token, label in zip(sequence.completion_ids, sequence.policy_versions, strict=True):
                assert label in (token, -1), row
        assert row["reward"] == 1
        return row
