"""How a job draws tasks and hands out groups: step by step, or as an asynchronous stream."""

from __future__ import annotations

import asyncio
import bisect
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from attrs import evolve

from quiesce.fsm.ports.logs import logger
from quiesce.jobs.errors import JobError
from quiesce.jobs.results import Group, assemble, groups_of
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.join import OTHER_PROMPTS
from quiesce.participants.controller.loader import ListLoader
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.controller.state import Found, Loaded, Records
from quiesce.participants.controller.steps import StepRollouts, Task

log = logger("quiesce.job")

MAX_BLOCKED_S = 10.0
MAX_DROPS = 16  # in a row; then the agent is broken, and not a task


class JobController(RlController):
    """The controller of a job.

    Attributes:
        checkpoint_step: The step of the trainer's checkpoint, if the trainer has said so. It is
            ahead of the snapshot after a crash between the two.
    """

    checkpoint_step: int | None = None

    def __init__(self, *parts: Any, **options: Any) -> None:
        super().__init__(*parts, **{"assemble": assemble, **options})

    async def load(self, state: Records | None, found: Found | None) -> Loaded:
        if found is not None and self.checkpoint_step is not None:
            found = evolve(found, anchor_step=self.checkpoint_step)
        return await super().load(state, found)

    def _task(self, prompt: int, generation: object) -> dict[str, Any]:
        return with_generation(self.loader.task(prompt), generation)


def with_generation(task: Task, generation: object) -> dict[str, Any]:
    """Add the rollout's position in its group, unless the task has a field of that name."""
    return {**task, "generation": task.get("generation", generation)}


class Steps(StepRollouts):
    """Rollouts for a synchronous trainer."""

    _controller_class = JobController
    rl: JobController

    async def groups(self, step: int, tasks: Sequence[Task]) -> list[Group]:
        rows = await self.play(step, tasks)
        prompts = dict.fromkeys(row["prompt"] for row in rows)
        return groups_of(rows, dict(zip(prompts, tasks, strict=True)))

    async def start(self, step: int) -> None:
        """Continue from the checkpoint of this step, which may be ahead of the snapshot."""
        self._loader.forget(step)
        for prompt, group in self._groups().items():
            if not self._loader.has(prompt):
                await self.rl.drop(group, OTHER_PROMPTS)


class VersionedLoader(ListLoader):
    """A `ListLoader` that knows with which version of the weights each group was drawn."""

    def __init__(self, tasks: Sequence[Task], epochs: int | None) -> None:
        super().__init__(tasks, epochs)
        self._firsts: list[tuple[int, int]] = []  # a group's number, and the version from there on

    def note_version(self, version: int) -> None:
        """Record that groups are drawn with this version from now on."""
        self._firsts = [first for first in self._firsts if first[0] < self.drawn]
        self._firsts.append((self.drawn, version))

    def version_of(self, number: int) -> int:
        position = bisect.bisect_right(self._firsts, number, key=lambda first: first[0])
        return self._firsts[max(position - 1, 0)][1]

    def forget_before(self, number: int) -> None:
        while len(self._firsts) > 1 and self._firsts[1][0] <= number:
            del self._firsts[0]

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "versions": list(map(list, self._firsts))}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict({key: state[key] for key in state if key != "versions"})
        self._firsts = [(number, version) for number, version in state.get("versions", ())]


class Stream:
    """Rollouts for an asynchronous trainer, none of them older than `max_staleness` steps.

    A group that began with version v must be trained by step v + max_staleness + 1. Groups begin
    only when there is room for them before then, and a step waits for those that are due. Dropping
    late groups instead would waste their work, and bias training towards short rollouts.
    """

    def __init__(self, rl: JobController, *, concurrency: int) -> None:
        assert isinstance(rl.loader, VersionedLoader)
        self.rl, self._loader = rl, rl.loader
        self._pump = _AdmittingPump(self, concurrency)
        self._pumping: asyncio.Task[None] | None = None
        self._step = self._version = self._groups_per_step = self._max_staleness = 0
        self._dropped_before, self._warned = 0, False

    async def start(self, step: int) -> None:
        """Continue from the checkpoint of this step."""
        self._step = step
        self.set_version(step)

    def set_version(self, version: int) -> None:
        self._version = version
        self._loader.note_version(version)
        self.rl.bell.ring()

    async def groups(self, step: int, count: int, max_staleness: int) -> list[Group] | None:
        """Wait for the groups of this step. Return None if the tasks have run out."""
        self._groups_per_step, self._max_staleness = count, max_staleness
        self._dropped_before = self._dropped()
        if self._pumping is None:
            self._pumping = asyncio.create_task(self._pump.run())
            self._pumping.add_done_callback(lambda _: self.rl.bell.ring())
        if step - 1 - self._version > max_staleness:
            log.warning(
                "Step %d waits for job.new_weights(). The model servers have the weights of step "
                "%d, and max_staleness is %d.", step, self._version, max_staleness,
            )  # fmt: skip
        self.rl.bell.ring()
        while (batch := self._batch(step)) is None:
            await self.rl.bell.heard().wait()
        if not batch:
            return None
        await self.rl.claim(step, batch)
        self._step = step
        rows = list((await self.rl.rows(step)).values())
        return groups_of(rows, {row["prompt"]: self._loader.task(row["prompt"]) for row in rows})

    async def saved(self, step: int) -> None:
        """Release the rows of the steps that the trainer's checkpoint now contains."""
        await self.rl.commit(step, partial(asyncio.sleep, 0))
        numbers = (_number_of(entry.group) for entry in self.rl.ledger.entries())
        self._loader.forget_before(min(numbers, default=self._loader.drawn))

    async def stop(self) -> None:
        if self._pumping is not None:
            self._pumping.cancel()
            await asyncio.gather(self._pumping, return_exceptions=True)

    def warn_if_blocked(self) -> None:
        """Warn, once, if the trainer is about to block the event loop for long."""
        loop = asyncio.get_running_loop()

        def check(since_s: float) -> None:
            if (blocked_s := loop.time() - since_s) > MAX_BLOCKED_S and not self._warned:
                self._warned = True
                log.warning(
                    "The event loop was blocked for %.0f s, and with it all rollouts and saves. "
                    "Train in asyncio.to_thread, or use BlockingJob.", blocked_s,
                )  # fmt: skip

        loop.call_soon(check, loop.time())

    def may_draw(self) -> bool:
        steps_ahead = self._version + self._max_staleness + 1 - self._step
        claimed = sum(len(groups) for step, groups in self._claims() if step <= self._step)
        return self.rl.open_groups - claimed < steps_ahead * self._groups_per_step

    def may_play(self, group: str) -> bool:
        """After a restore, a group waits until the trainer is back at the version it began with."""
        return self._loader.version_of(_number_of(group)) <= self._version

    def _claims(self) -> Iterator[tuple[int, Sequence[str]]]:
        return ((int(step), groups) for step, groups in self.rl.replay.claims.items())

    def _dropped(self) -> int:
        return sum(self.rl.ledger.totals.dropped.values())

    def _batch(self, step: int) -> Sequence[str] | None:
        """Return the groups that this step can claim, or None if it has to wait for more."""
        assert self._pumping is not None
        if self._pumping.done():
            self._pumping.result()
        if self._dropped() - self._dropped_before >= max(MAX_DROPS, 2 * self._groups_per_step):
            raise JobError(f"Step {step} cannot be filled: its rollouts keep failing. See the log.")
        waiting = {e.group for e in self.rl.ledger.entries() if e.unfinished or e.state == "sealed"}
        due = {group: self._due_step(group) for group in waiting}
        size = self._groups_per_step
        if self._loader.exhausted:
            size = min(size, len(waiting))
        ready = [group for group in self.rl.replay.buffered if self.may_play(group)]
        if len(ready) < size:
            return None
        # The order of finishing comes first, because a restore keeps it: a step that is trained
        # again then gets the same groups.
        for batch in (ready[:size], sorted(ready, key=due.__getitem__)[:size]):
            rest = sorted(due[group] for group in waiting.difference(batch))
            if all(step + 1 + index // size <= last for index, last in enumerate(rest)):
                return batch
        # Only other limits than those of the snapshot can make it impossible to be in time.
        earliest = sorted(waiting, key=lambda group: (due[group], group not in ready))[:size]
        return earliest if set(earliest) <= set(ready) else None

    def _due_step(self, group: str) -> int:
        return self._loader.version_of(_number_of(group)) + self._max_staleness + 1


def _number_of(group: str) -> int:
    return int(group.removeprefix("p"))


class _AdmittingPump(RolloutPump):
    def __init__(self, stream: Stream, concurrency: int) -> None:
        super().__init__(stream.rl, concurrency=concurrency, max_open_groups=1 << 62)
        self._stream = stream

    def _may_draw(self) -> bool:
        return super()._may_draw() and self._stream.may_draw()

    def _waiting(self, groups: Collection[str] | None) -> Iterator[str]:
        for rollout_id in super()._waiting(groups):
            entry = self.rl.ledger.get(rollout_id)
            if entry is not None and self._stream.may_play(entry.group):
                yield rollout_id

    def _done(self, groups: Collection[str] | None) -> bool:
        return super()._done(groups) and next(self.rl.ledger.unsent(), None) is None
