"""Asynchronous training without quiesce, as a careful engineer would write it.

Like a `Job`, it plays later rollouts while it trains, bounds their staleness, lets rollouts span
weight updates, and skips no task after a crash. It cannot continue an unfinished rollout.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import ssl
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Literal

import httpx
import msgspec
from attrs import asdict, define, field

from benchmarks.child import arguments, take_commands
from benchmarks.comparison.scenario import Sample, Scenario, agent
from benchmarks.comparison.trainer import SlowShells, Trainer, write_durably
from benchmarks.workload import CHAT, ROLLOUT_HEADER, checksum

TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # shared, since httpx is slow to build its own


class Policy:
    """The model server. An update waits for the calls in flight, and holds new ones."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.version = 0
        self._calls = 0
        self._turnstile = asyncio.Lock()
        self._idle = asyncio.Event()
        self._idle.set()

    @asynccontextmanager
    async def calling(self) -> AsyncIterator[None]:
        async with self._turnstile:
            self._calls += 1
            self._idle.clear()
        try:
            yield
        finally:
            self._calls -= 1
            if not self._calls:
                self._idle.set()

    @asynccontextmanager
    async def updating(self, version: int) -> AsyncIterator[None]:
        async with self._turnstile:
            await self._idle.wait()
            yield
            self.version = version


@define
class Rollout:
    """A training row. `version` is that of the weights with which it began."""

    number: int
    version: int
    ids: list[int] = field(factory=list)
    logprobs: list[float] = field(factory=list)
    reward: float = 0.0
    finished_at: float = 0.0


class Capture(httpx.AsyncHTTPTransport):
    """Sends one rollout's model calls, and adds their tokens to its row."""

    def __init__(self, policy: Policy, rollout: Rollout) -> None:
        super().__init__(verify=TLS)
        self._policy = policy
        self._rollout = rollout

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        request.url = httpx.URL(self._policy.url + CHAT)
        async with self._policy.calling():
            response = await super().handle_async_request(request)
            reply = msgspec.json.decode(await response.aread())
        (choice,) = reply["choices"]
        self._rollout.ids = reply["prompt_token_ids"] + choice["token_ids"]
        self._rollout.logprobs += [token["logprob"] for token in choice["logprobs"]["content"]]
        return response


@define
class Group:
    """The rollouts of one task. `due` is the last step that may train on them."""

    due: int
    rollouts: list[Rollout]
    playing: list[asyncio.Task[None]]

    @property
    def is_finished(self) -> bool:
        return all(rollout.finished_at for rollout in self.rollouts)

    @property
    def finished_at(self) -> float:
        return max(rollout.finished_at for rollout in self.rollouts)


class Loop:
    """The trainer and its rollouts, in one process.

    Args:
        keeps: What a restart keeps besides the checkpoint. With "rollouts", it plays only the
            unfinished ones, which saves the most tokens. But a kept rollout makes its group due as
            early as before. So with "groups", an unfinished group keeps only the rollouts that
            are as fresh as new ones, which saves the most time.
        drops_late: Train on whichever groups finish first, and replace a group that becomes too
            stale by a new task. Otherwise a step waits for the groups that are due.
    """

    def __init__(
        self,
        folder: Path,
        model: str,
        scenario: Scenario,
        *,
        keeps: Literal["nothing", "rollouts", "groups"],
        drops_late: bool = False,
    ) -> None:
        self._folder = folder
        self._scenario = scenario
        self._keeps = keeps
        self._drops_late = drops_late
        self._policy = Policy(model)
        self._trainer = Trainer(folder, scenario)
        self._shells = SlowShells(folder, scenario)
        self._open: dict[int, Group] = {}
        self._dropped: list[int] = []
        self._progress = asyncio.Event()

    async def run(self) -> list[Sample]:
        scenario = self._scenario
        start = self._trainer.newest_checkpoint()
        self._trainer.load(start)
        if start:
            self._dropped = json.loads((self._folder / f"{start}.dropped").read_bytes())
        used = self._used_groups()
        tasks = (group for group in itertools.count() if group not in used)
        async with asyncio.TaskGroup() as self._rollouts:
            await self._update(start, tasks)
            for step in range(start + 1, scenario.steps + 1):
                while (batch := self._batch(step)) is None:
                    self._progress.clear()
                    await self._progress.wait()
                await self._trainer.train(
                    Sample(
                        step, one.number, one.version, checksum(one.ids, one.logprobs, one.reward)
                    )
                    for group in batch
                    for one in self._open.pop(group).rollouts
                )
                await self._update(step, tasks)
                if step % scenario.checkpoint_every == 0:
                    await asyncio.to_thread(self._checkpoint, step)
        return self._trainer.weights

    async def _update(self, step: int, tasks: Iterator[int]) -> None:
        """Load this step's weights, and start as many groups as can be trained on in time."""
        scenario = self._scenario
        async with self._policy.updating(step):
            await self._trainer.push()
        for number in [number for number, group in self._open.items() if group.due <= step]:
            self._dropped.append(number)
            for task in self._open.pop(number).playing:
                task.cancel()
        steps_ahead = min(scenario.max_staleness + 1, scenario.steps - step)
        while len(self._open) < steps_ahead * scenario.groups_per_step:
            self._start(next(tasks))

    def _start(self, group: int) -> None:
        rollouts = self._stored_or_new(group)
        unfinished = [rollout for rollout in rollouts if not rollout.finished_at]
        playing = [self._rollouts.create_task(self._play(rollout)) for rollout in unfinished]
        due = min(rollout.version for rollout in rollouts) + self._scenario.max_staleness + 1
        self._open[group] = Group(due, rollouts, playing)

    def _stored_or_new(self, group: int) -> list[Rollout]:
        size = self._scenario.group_size
        version = self._policy.version
        rollouts = {
            number: Rollout(number, version) for number in range(group * size, (group + 1) * size)
        }
        files = [self._folder / f"{number}.rollout" for number in rollouts]
        stored = [Rollout(**json.loads(file.read_bytes())) for file in files if file.exists()]
        may_lag = self._keeps == "rollouts" or len(stored) == size
        oldest = version - self._scenario.max_staleness if may_lag else version
        rollouts |= {rollout.number: rollout for rollout in stored if rollout.version >= oldest}
        return list(rollouts.values())

    async def _play(self, rollout: Rollout) -> None:
        group, generation = divmod(rollout.number, self._scenario.group_size)
        task = self._scenario.task(group, asks_for_ids=True) | {"generation": generation}
        async with httpx.AsyncClient(
            transport=Capture(self._policy, rollout),
            mounts={"http://shell": httpx.ASGITransport(self._shells)},
            headers={ROLLOUT_HEADER: str(rollout.number)},
            timeout=None,
        ) as http:
            rollout.reward = await agent(task, http)
        self._shells.drop_session(str(rollout.number))
        finished_at = time.time()
        if self._keeps != "nothing":
            row = asdict(rollout, recurse=False) | {"finished_at": finished_at}
            await asyncio.to_thread(write_durably, self._folder / f"{rollout.number}.rollout", row)
        rollout.finished_at = finished_at
        self._progress.set()

    def _batch(self, step: int) -> list[int] | None:
        """Return the groups that this step trains on, or None if it has to wait for more."""
        size = self._scenario.groups_per_step
        groups = self._open
        ready = [number for number in groups if groups[number].is_finished]
        ready.sort(key=lambda number: (groups[number].due, groups[number].finished_at))
        batch = ready[:size]
        rest = sorted(groups[number].due for number in groups.keys() - batch)
        all_fit = all(step + 1 + index // size <= due for index, due in enumerate(rest))
        return batch if len(batch) == size and (all_fit or self._drops_late) else None

    def _used_groups(self) -> set[int]:
        trained = {sample.rollout // self._scenario.group_size for sample in self._trainer.weights}
        return trained.union(self._dropped)

    def _checkpoint(self, step: int) -> None:
        write_durably(self._folder / f"{step}.dropped", self._dropped)
        self._trainer.save(step)
        used = self._used_groups()
        for file in self._folder.glob("*.rollout"):
            if int(file.stem) // self._scenario.group_size in used:
                file.unlink()


def main(folder: Path, model: str, scenario: dict[str, Any], options: dict[str, Any]) -> None:
    loop = Loop(folder, model, Scenario(**scenario), **options)
    asyncio.run(take_commands(loop))


if __name__ == "__main__":
    main(**arguments())
