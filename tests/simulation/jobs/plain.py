"""The reference: the same agent and the same training loop, with asyncio in place of quiesce."""

from __future__ import annotations

import asyncio
import contextlib

from tests.simulation.jobs.cases import GROUP_SIZE
from tests.simulation.jobs.machine import Machine
from tests.simulation.jobs.programs import Record, Sample, train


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
            return asyncio.gather(*(_rollout(self._user, task, n) for n in range(samples)))

        return asyncio.gather(*map(group, tasks))

    async def fork(self, parent, turn, *, actions):
        ids = parent.result["reply_ids"][:turn]
        shared = [(it, self._machine.provider.completions[it].text) for it in ids]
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

    def new_weights(self, *, generations):
        return contextlib.nullcontext()

    async def checkpoint(self, save):
        await save()


async def _rollout(user, task, generation) -> Sample:
    name = f"{task['name']}.{generation}"
    try:
        result = await user.agent({**task, "generation": generation})
    except Exception:  # noqa: BLE001  The agent's own exception is an outcome.
        return Sample(name, task, None, None)
    return Sample(name, task, result, result["reward"])
