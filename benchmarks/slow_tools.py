"""The reference job with slow tools, beside the same job without quiesce.

A call's duration follows from its rollout and turn. So all runs do the same work, and any
difference between their times is overhead.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from statistics import fmean, median
from typing import NamedTuple

from attrs import asdict, evolve, frozen
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from benchmarks.child import Child, child, first_of
from benchmarks.measure import temporary_folder
from benchmarks.model import NEVER, Model
from benchmarks.saves import MS
from benchmarks.tables import Table
from benchmarks.workload import Shape, check_rows
from quiesce.servers.http.listening import serving

MODEL = "model"
TOOL = "tool"
CODEC = "codec"
REPLAY = "replay"

MODEL_S = 5.0
MIN_TOOL_S = 5.0
MEDIAN_TOOL_S = 8.0
MAX_TOOL_S = 60.0
UNDISTURBED_S = 180.0
UPDATES = 3
# These differ by fractions of a second, so that the kills do not line up with the saves.
KILLS_AFTER_S = (20.0, 20.3, 20.7)


class CallId(NamedTuple):
    kind: str
    rollout: int
    turn: int

    def duration_s(self) -> float:
        """Return a uniform duration for the model, and a capped Pareto one for the tool."""
        draw = random.Random(f"{self.kind} {self.rollout} {self.turn}")
        if self.kind == MODEL:
            return MODEL_S * draw.uniform(0.5, 1.5)
        alpha = math.log(2, MEDIAN_TOOL_S / MIN_TOOL_S)
        return min(MAX_TOOL_S, MIN_TOOL_S * draw.paretovariate(alpha))


@frozen
class Span:
    begun_s: float
    end_s: float


Spans = Mapping[CallId, Span]


class TimedModel(Model):
    """The model, which also times the tool's commands.

    Attributes:
        spans: The calls of the job's current attempt.
        hurry: Once it is set, calls take no more time.
    """

    def __init__(self, shape: Shape, scale: float) -> None:
        super().__init__(shape)
        self.spans: dict[CallId, Span] = {}
        self.hurry = asyncio.Event()
        self._scale = scale
        self._seen: set[CallId] = set()
        self._caught_up: set[int] = set()
        self._commands = {
            script.reply(turn)["content"].encode(): CallId(TOOL, script.number, turn)
            for script in shape.members()
            for turn in range(shape.turns)
        }

    async def generate(self, rollout: int, turn: int) -> None:
        await self._take_time(CallId(MODEL, rollout, turn))

    async def run_command(self, command: bytes) -> None:
        await self._take_time(self._commands[command])

    async def play_undisturbed(self) -> None:
        """Start all rollouts at the same moment, and let them play."""
        await self.until_held(self._shape.rollouts)
        self.hold_from(NEVER)
        await asyncio.sleep(UNDISTURBED_S * self._scale)

    def end_attempt(self) -> Spans:
        spans = self.spans
        self.spans = {}
        last_turn = self._shape.turns - 1
        self._caught_up = {call.rollout for call in self._seen if call.turn == last_turn}
        return spans

    async def until_caught_up(self) -> None:
        """Wait until each rollout has sent a new command, and so has nothing left to repeat."""
        await self._until(lambda: len(self._caught_up) == self._shape.rollouts)

    async def _take_time(self, call: CallId) -> None:
        duration_s = call.duration_s() * self._scale
        # A repeated call counts in full, but is not waited for, which keeps the benchmark short.
        wait_s = 0.0 if call in self._seen else duration_s
        end_s = time.monotonic() + wait_s
        self.spans[call] = Span(end_s - duration_s, end_s)
        if call.kind == TOOL and call not in self._seen:
            self._caught_up.add(call.rollout)
            self._arrived.set()
        self._seen.add(call)
        with suppress(TimeoutError):
            await asyncio.wait_for(self.hurry.wait(), wait_s)


@frozen
class _JobRun:
    undisturbed: Spans
    pauses_s: list[float]
    updates_s: list[float]
    kills: list[tuple[float, ...]]


async def slow_tools(shape: Shape, scale: float) -> list[Table]:
    """Run the three jobs side by side, with the durations of calls and phases times `scale`."""
    async with asyncio.TaskGroup() as group:
        plain = group.create_task(_without_quiesce(evolve(shape, asks_for_ids=True), scale))
        jobs = {tool: group.create_task(_with_job(shape, scale, tool)) for tool in (CODEC, REPLAY)}
    setup = {
        "rollouts": shape.rollouts,
        "model_s": MODEL_S * scale,
        "min_s": MIN_TOOL_S * scale,
        "median_s": MEDIAN_TOOL_S * scale,
        "max_s": MAX_TOOL_S * scale,
        "seconds": UNDISTURBED_S * scale,
        "updates": UPDATES,
    }
    costs = Table("slow costs", setup)
    kills = Table("slow kills", {"kills": len(KILLS_AFTER_S)})
    for tool, job in jobs.items():
        run = job.result()
        lost = 100 * throughput_lost(plain.result(), run.undisturbed)
        pauses_ms = [pick(run.pauses_s) * MS if run.pauses_s else None for pick in (median, max)]
        costs.rows.append((tool, lost, len(run.pauses_s), *pauses_ms, max(run.updates_s)))
        means = [fmean(column) / shape.rollouts for column in zip(*run.kills, strict=True)]
        kills.rows.append((tool, *means))
    return [costs, kills]


def throughput_lost(plain: Spans, job: Spans) -> float:
    """Compare how long the rollouts took to reach the last call that they made in both runs."""
    last_calls = {call.rollout: call for call in job if call in plain}

    def total_s(spans: Spans) -> float:
        return sum(
            spans[call].begun_s - spans[CallId(MODEL, rollout, 0)].begun_s
            for rollout, call in last_calls.items()
        )

    return 1 - total_s(plain) / total_s(job) if total_s(job) else math.nan


def work_redone(before: Spans, killed_s: float, after: Spans) -> tuple[float, ...]:
    """Count the calls that ran again after a kill, and the seconds that they had run before it.

    Returns:
        Both figures for finished model calls, for finished tool calls, and for calls in flight.
    """
    lost_s: dict[str, list[float]] = {MODEL: [], TOOL: [], "in flight": []}
    for call in before.keys() & after.keys():
        span = before[call]
        kind = call.kind if span.end_s <= killed_s else "in flight"
        lost_s[kind].append(max(0.0, min(span.end_s, killed_s) - span.begun_s))
    return tuple(figure for each in lost_s.values() for figure in (len(each), sum(each)))


@asynccontextmanager
async def _served(
    model: TimedModel, shape: Shape
) -> AsyncIterator[Callable[[], AbstractAsyncContextManager[Child]]]:
    """Serve the model, and yield a function that starts a process of the job."""

    async def timer(scope: Scope, receive: Receive, send: Send) -> None:
        with suppress(ClientDisconnect):
            await model.run_command(await Request(scope, receive).body())
            await Response()(scope, receive, send)

    with temporary_folder() as folder:
        async with model.served(), serving(timer, 0) as timer_url:
            options = {"model": model.url, "timer": timer_url, "shape": asdict(shape)}
            try:
                yield partial(child, "benchmarks.slow_trainer", folder, **options)
            finally:
                model.hurry.set()


async def _without_quiesce(shape: Shape, scale: float) -> Spans:
    model = TimedModel(shape, scale)
    async with _served(model, shape) as start, start() as tool, start() as agents:
        tool_url = await tool.call("serve_tool")
        playing = asyncio.create_task(agents.call("play_without_quiesce", tool_url))
        try:
            await first_of(playing, model.play_undisturbed())
        finally:
            playing.cancel()
        return model.end_attempt()


async def _with_job(shape: Shape, scale: float, tool: str) -> _JobRun:
    model = TimedModel(shape, scale)
    attempts: list[Spans] = []
    killed_s: list[float] = []
    updates_s: list[float] = []
    async with _served(model, shape) as start:
        for kill_after_s in KILLS_AFTER_S:
            async with start() as trainer:
                await trainer.call("start_job", tool == CODEC)
                if attempts:
                    await trainer.wait_for(model.until_caught_up())
                else:
                    await trainer.wait_for(model.play_undisturbed())
                    undisturbed = dict(model.spans)
                    pauses_s = await trainer.call("pauses_s")
                    for _ in range(UPDATES):
                        await asyncio.sleep(MODEL_S * scale)
                        updates_s.append(await trainer.call("update_weights"))
                await trainer.wait_for(asyncio.sleep(kill_after_s * scale))
                killed_s.append(time.monotonic())
            # Requests that were sent just before the kill must not count for the next attempt.
            await asyncio.sleep(0.1)
            attempts.append(model.end_attempt())
        model.hurry.set()
        async with start() as trainer:
            await trainer.call("start_job", tool == CODEC)
            check_rows(await trainer.call("checksums"), shape.members())
    kills = list(map(work_redone, attempts, killed_s, [*attempts[1:], model.spans]))
    return _JobRun(undisturbed, pauses_s, updates_s, kills)
