"""Runs each contender on the same rollouts, both undisturbed and with kills."""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from attrs import asdict, frozen

from benchmarks.child import Child, child, first_of
from benchmarks.measure import file_sizes, temporary_folder
from benchmarks.model import NEVER, Call, Model
from benchmarks.saves import MS
from benchmarks.tables import Table
from benchmarks.workload import Shape, check_rows

# Each attempt is killed after this share of all turns. The shares differ, so that the kills do not
# line up with a contender's timer.
KILLS = (0.13, 0.16, 0.19)


@frozen
class Contender:
    """A module of this package. Its added CPU time is measured against its `baseline`."""

    name: str
    module: str
    variant: str = ""
    baseline: Contender | None = None


PLAIN = Contender("Plain loop", "nothing")
PLAIN_HTTP = Contender("Plain loop, tool behind HTTP", "nothing", "http")
DBOS = Contender("DBOS", "dbos", baseline=PLAIN)
LANGGRAPH = Contender("LangGraph, defaults", "langgraph", baseline=PLAIN)
LANGGRAPH_TUNED = Contender("LangGraph, tuned", "langgraph", "tuned", PLAIN)
LOCAL = Contender("quiesce, local rollouts", "local", baseline=PLAIN)
JOB = Contender("quiesce, `Job`", "job", baseline=PLAIN_HTTP)
PEERS = (DBOS, LANGGRAPH, LANGGRAPH_TUNED)
CONTENDERS = (PLAIN, PLAIN_HTTP, *PEERS, LOCAL, JOB)


async def compare(
    shape: Shape, contenders: Sequence[Contender], call_s: float, *, repeats: int
) -> list[Table]:
    """Measure the contenders, which must include their baselines.

    Args:
        call_s: The model's time for a call in the runs with kills.
        repeats: How many undisturbed runs each contender has. The contenders take turns, because
            the machine's speed drifts by more than the cheapest of them adds.
    """
    setup = {"rollouts": shape.rollouts, "turns": shape.turns, "tokens": shape.tokens}
    costs = Table("peer costs", {**setup, "repeats": repeats})
    kills = Table("peer kills", {**setup, "kills": len(KILLS), "call_s": call_s})
    runs: dict[Contender, list[tuple[float, float]]] = {contender: [] for contender in contenders}
    for contender in [*contenders] * repeats:
        runs[contender].append(await _undisturbed(contender, shape))
    turns_ms = {each: statistics.median(turn_ms for turn_ms, _ in runs[each]) for each in runs}
    for contender in contenders:
        size_mb = statistics.median(size_mb for _, size_mb in runs[contender])
        added_ms = None
        if contender.baseline is not None:
            added_ms = turns_ms[contender] - turns_ms[contender.baseline]
            kills.rows.append((contender.name, *await _killed(contender, shape, call_s)))
        costs.rows.append((contender.name, turns_ms[contender], added_ms, size_mb))
    return [costs, kills]


@frozen
class _Attempt:
    """A contender's process, whose rollouts have all reached the model."""

    process: Child
    checksums: asyncio.Task[list[str]]
    start_cpu_s: float


@asynccontextmanager
async def _attempt(
    contender: Contender, folder: Path, model: Model, shape: Shape
) -> AsyncIterator[_Attempt]:
    options = {"model": model.url, "shape": asdict(shape), "variant": contender.variant}
    model.hang_up()
    model.hold_from(0)
    async with child(f"benchmarks.peers.with_{contender.module}", folder, **options) as process:
        with process.cpu_s() as start_s:
            checksums = asyncio.create_task(process.call("play"))
            await first_of(checksums, model.until_held(shape.rollouts))
        model.hold_from(NEVER)
        try:
            yield _Attempt(process, checksums, start_s["all"])
        finally:
            checksums.cancel()


async def _undisturbed(contender: Contender, shape: Shape) -> tuple[float, float]:
    """Return the CPU ms of a turn, and the MB on disk at the end."""
    model = Model(shape)
    with temporary_folder() as folder:
        async with model.served(), _attempt(contender, folder, model, shape) as attempt:
            with attempt.process.cpu_s() as used_s:
                checksums = await attempt.checksums
        size_mb = sum(file_sizes(folder).values()) / 1e6
    check_rows(checksums, shape.members())
    return used_s["all"] / shape.rollouts / shape.turns * MS, size_mb


async def paced_turn_s(contender: Contender, shape: Shape) -> float:
    """Return the CPU time of a turn in the first half of rollouts whose model calls take 1 s."""
    model = Model(shape)
    model.call_s = 1.0
    turns = shape.turns * shape.rollouts // 2
    with temporary_folder() as folder:
        async with model.served(), _attempt(contender, folder, model, shape) as attempt:
            with attempt.process.cpu_s() as used_s:
                await first_of(attempt.checksums, model.until_called(shape.rollouts + turns))
    return used_s["all"] / turns


async def _killed(contender: Contender, shape: Shape, call_s: float) -> tuple[float, ...]:
    model, calls, turns_s, starts_s = Model(shape), list[list[Call]](), [], []
    with temporary_folder() as folder:
        async with model.served():
            model.call_s = call_s
            for share in KILLS:
                turns = round(share * shape.turns * shape.rollouts)
                async with _attempt(contender, folder, model, shape) as attempt:
                    with attempt.process.cpu_s() as used_s:
                        await first_of(
                            attempt.checksums, model.until_called(shape.rollouts + turns)
                        )
                # Requests that the process sent just before it died must not count for the next.
                await asyncio.sleep(0.1)
                calls.append(model.calls)
                turns_s.append(used_s["all"] / turns)
                starts_s.append(attempt.start_cpu_s)
            model.call_s = 0.0
            async with _attempt(contender, folder, model, shape) as attempt:
                check_rows(await attempt.checksums, shape.members())
            calls.append(model.calls)
    redone_turns, redone_s = zip(*map(redone, calls, calls[1:]), strict=False)
    return (
        statistics.mean(redone_turns),
        max(redone_turns),
        max(redone_s),
        statistics.mean(turns_s) * MS,
        statistics.mean([*starts_s[1:], attempt.start_cpu_s]),
    )


def redone(before: Sequence[Call], after: Sequence[Call]) -> tuple[float, float]:
    """Return the finished turns that a kill has cost a rollout on average, and their seconds.

    A turn is finished once the model has the request of the next one.
    """
    resumed_at = {call.rollout: call.turn for call in reversed(after)}
    turns, seconds = [], []
    for rollout, turn in resumed_at.items():
        lost = [call for call in before if call.rollout == rollout and call.turn >= turn]
        turns.append(lost[-1].turn - turn if lost else 0)
        seconds.append(lost[-1].at_s - lost[0].at_s if lost else 0.0)
    return statistics.fmean(turns), statistics.fmean(seconds)
