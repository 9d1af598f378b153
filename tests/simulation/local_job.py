"""Runs and checks one case of a trainer whose rollouts run in its own process."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from pathlib import Path

from quiesce import Config, PauseFailed
from quiesce.local import LocalJob, checkpointed, play, recorded
from tests.harness.processes import Process
from tests.simulation.agents import TOOL_S
from tests.simulation.cases import Case, Event
from tests.simulation.model import Model
from tests.simulation.story import Story
from tests.simulation.trainer import GROUP_SIZE, TRAIN_S, until_death

FINISH_S = 900.0


@checkpointed("add")
class Table:
    def __init__(self) -> None:
        self.tokens = []

    async def add(self, token):
        await asyncio.sleep(TOOL_S)
        self.tokens.append(token)
        return list(self.tokens)


class LocalTrainer:
    """Trains on one prompt per step. Its attributes hold the state that survives a restart."""

    def __init__(self, root: Path, case: Case, story: Story) -> None:
        self._root, self._case, self._story, self._model = root, case, story, Model(story)
        self._checkpoints: list[int] = []
        # The tokens that each rollout has received, in any process.
        self._heard: dict[tuple[int, int], list[int]] = {}
        # The tokens that each rollout must never lose again.
        self._durable: dict[tuple[int, int], list[int]] = {}
        self._job = self._process = None

    async def play(self) -> None:
        events = [asyncio.create_task(self._happen(event)) for event in self._case.events]
        try:
            async with asyncio.timeout(FINISH_S):
                while not await until_death(self._start(), self._train()):
                    self._story.tell("the trainer is started again")
                    await asyncio.sleep(1)
        except TimeoutError:
            self._story.fail("the job does not end", self._checkpoints)
        self._process.kill()
        await asyncio.gather(*events)

    def _start(self) -> Process:
        config = Config(snapshot_attempt_interval_s=15, release_at=self._case.setup.release_at)
        self._process, self._is_ready = Process("trainer"), False
        self._job = LocalJob(
            self._root, lambda: self._checkpoints, config, write_ahead=self._case.setup.write_ahead
        )
        self._process.at_death.append(self._job.engine.store._root.release)
        return self._process

    async def _happen(self, event: Event) -> None:
        await asyncio.sleep(event.at_s)
        self._story.tell(f"EVENT {event}")
        self._story.counts["events"] += 1
        if event.kind == "crash":
            self._process.kill()
        elif self._is_ready and not self._process.killed:
            work = self._save() if event.kind == "save" else self._update(event.for_s)
            await until_death(self._process, work)

    async def _save(self) -> None:
        heard = dict(self._heard)
        if type(await self._job.engine.save()).__name__ == "Saved":
            self._durable |= heard

    async def _update(self, load_s: float) -> None:
        with contextlib.suppress(PauseFailed):
            async with self._job.engine.paused("weights"):
                await asyncio.sleep(load_s)

    async def _train(self) -> bool:
        job = self._job
        self._heard = {}
        async with job.running() as first:
            self._is_ready = True
            for step in range(first + 1, self._case.setup.prompts + 1):
                loops = [partial(self._loop, step, member) for member in range(GROUP_SIZE)]
                rollouts = [play(job, f"p{step}", number, it) for number, it in enumerate(loops)]
                for tokens, states in await asyncio.gather(*rollouts):
                    self._check_result(step, tokens, states)
                await asyncio.sleep(TRAIN_S)
                job.consumed(step, [f"p{step}"])
                self._checkpoints.append(step)
                self._story.counts["groups trained"] += 1
                await job.after_checkpoint(step)
            self._is_ready = False
            async with job.engine.exclusive("the end"), job.engine.paused("the end"):
                return True  # No event is in flight any more when the engine closes.

    async def _loop(self, step: int, member: int):
        table, tokens, states = Table(), [], []
        for _ in range(self._case.setup.turns):
            generate = partial(self._generate, step, member, tokens)
            tokens = [*tokens, await recorded(tokens, generate)]
            states.append(await table.add(tokens[-1]))
        return tokens, states

    async def _generate(self, step: int, member: int, tokens: list[int]) -> int:
        durable = self._durable.get((step, member), [])
        if tokens[: len(durable)] != durable and step not in self._checkpoints:
            self._story.fail("a saved turn ran again", f"step {step}: {tokens}, not {durable}")
        self._heard[step, member] = tokens
        if self._case.setup.write_ahead:
            self._durable[step, member] = tokens
        return await self._model.generate(step, member, tokens)

    def _check_result(self, step: int, tokens: list[int], states: list[list[int]]) -> None:
        origins = [(it.prompt, it.context) for it in map(self._model.generations.get, tokens)]
        if origins != [(step, tokens[:count]) for count in range(self._case.setup.turns)]:
            self._story.fail("wrong row: origins", f"step {step}: {origins}")
        if states != [tokens[: count + 1] for count in range(len(tokens))]:
            self._story.fail("wrong row: states", f"step {step}: {states}")
