"""The reference: the same agent and the same training loop, with asyncio in place of quiesce."""

from __future__ import annotations

import asyncio
import contextlib
import math

from tests.simulation.jobs.cases import GROUP_SIZE, JobSetup
from tests.simulation.jobs.machine import Machine
from tests.simulation.jobs.programs import Record, Sample, train
from tests.simulation.jobs.provider import Completion, Provider
from tests.simulation.story import Story


class RepeatingProvider(Provider):
    """Gives each rollout the samples that it had in a job, and new ones where the job drew none.

    A result names its replies. A call that failed, or whose agent did, gets the last sample that
    the job drew for its prompt before the rollout was received.

    Attributes:
        repeated: The job's samples that the reference has asked for.
    """

    def __init__(self, story: Story, setup: JobSetup, original: Provider, record: Record) -> None:
        super().__init__(story, setup)
        self.durations_s = original.durations_s
        self.repeated: set[Completion] = set()
        self._original = original
        self._record = record
        self._named: dict[bytes, Completion] = {}
        self._received_s: dict[str, float] = {}

    def begin(self, name: str) -> None:
        """Prepare for a rollout, as the job has last delivered it."""
        if samples := [it for it in self._record.received if it.name == name]:
            self._received_s[samples[-1].caller] = samples[-1].received_s
            self._named |= {it.prompt: it for it in self._original.replies_in(samples[-1].result)}

    def replies_to_fork(self, parent: Sample) -> list[Completion]:
        """Return the parent's replies when it was forked. A crash may since have lost them."""
        return self._original.replies_in(self._record.fork_parent) or self.replies_in(parent.result)

    def draw(self, caller: str, prompt: bytes) -> tuple[str, str]:
        until_s = self._received_s.get(caller, math.inf)
        latest = {it.prompt: it for it in self._original.samples() if it.began_s < until_s}
        if (sample := (latest | self._named).get(prompt)) is None:
            return super().draw(caller, prompt)
        self.repeated.add(sample)
        return sample.text, sample.flaw


async def play_plain(machine: Machine, record: Record) -> None:
    job = PlainJob(machine)
    if machine.case.setup.entry != "run":
        await train(job, machine, record)
        return
    for group in await job.evaluate(job.tasks, samples=GROUP_SIZE):
        record.trained += record.receive(group, group[0].task["name"])


class PlainJob(contextlib.nullcontext):
    """Has the methods of `Job` that the training loop calls. It saves and pauses nothing."""

    def __init__(self, machine: Machine) -> None:
        super().__init__()
        self.step = 0
        self.tasks = machine.case.setup.tasks(machine.case.seed)
        self._machine = machine
        self._user = machine.import_user_code()

    async def play(self, step, tasks):
        groups = await self.evaluate(tasks, samples=GROUP_SIZE)
        self.step = step
        return groups

    async def stream(self, count, *, max_staleness):
        waiting = [self.tasks[at : at + count] for at in range(0, len(self.tasks), count)]
        playing = []
        while waiting or playing:
            while waiting and len(playing) <= max_staleness:
                playing.append(self.evaluate(waiting.pop(0), samples=GROUP_SIZE))
            groups = await playing.pop(0)
            self.step += 1
            yield groups

    def evaluate(self, tasks, *, samples):
        def group(task):
            for n in range(samples):
                self._machine.provider.begin(f"{task['name']}.{n}")
            return asyncio.gather(*(_rollout(self._user, task, n) for n in range(samples)))

        return asyncio.gather(*map(group, tasks))

    async def fork(self, parent, turn, *, actions):
        provider = self._machine.provider
        for n in range(len(actions)):
            provider.begin(f"fork.{n}")
        shared = [(None, it.text) for it in provider.replies_to_fork(parent)[:turn]]
        scripts = ([*shared, (None, action)] if action else [*shared] for action in actions)
        return await asyncio.gather(*(self._scripted(parent.task, it) for it in scripts))

    async def _scripted(self, task, replies):
        """Play a rollout whose first model calls get these replies."""
        user = self._machine.import_user_code()
        ask_policy = user.ask_policy

        async def ask(*arguments):
            return replies.pop(0) if replies else await ask_policy(*arguments)

        user.ask_policy = ask
        return await _rollout(user, task, 0)

    async def new_weights(self, push, *, generations):
        await push()

    async def checkpoint(self, save):
        await save()


async def _rollout(user, task, generation) -> Sample:
    name = f"{task['name']}.{generation}"
    try:  # Nothing sends the rollout header here, so the agent has to name its session.
        result = await user.agent({**task, "generation": generation, "finds_by_header": False})
    except Exception:  # noqa: BLE001  The agent's own exception is an outcome.
        return Sample(name, task, None, None)
    return Sample(name, task, result, result["reward"])
