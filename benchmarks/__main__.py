"""Run the benchmarks and print the report. docs/reference/performance.md describes the method."""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import sys
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

from attrs import frozen

from benchmarks import pages
from benchmarks.ahead import written_ahead
from benchmarks.engine import overhead
from benchmarks.fleet import Size
from benchmarks.garbage import garbage
from benchmarks.intervals import intervals
from benchmarks.measure import timed
from benchmarks.parked import parked, parked_apart
from benchmarks.peers import compared
from benchmarks.report import Report, machine
from benchmarks.rows import cuts, has_transfer_queue, top_logprobs
from benchmarks.saves import growth
from benchmarks.scale_out import actors_on_ray, scale_out
from benchmarks.standing import standing
from benchmarks.tables import Table
from benchmarks.waits import waits
from benchmarks.weights import weight_updates
from quiesce.demo.local_ray import private_home
from quiesce.demo.processes import end_once


@frozen
class Scale:
    """How much is measured, one factor varied at a time. No point of it needs more than 4 GB."""

    sizes: dict[str, tuple[Size, ...]]  # by the factor that differs
    spread: dict[str, tuple[Size, ...]]  # the same, with a process for each server
    parked: tuple[Size, ...]
    parked_large: tuple[Size, ...]
    repeats: int
    rollouts: int  # of the comparison with others
    rows: tuple[int, ...]
    live: int  # rollouts in a model call at a weight update
    calls_s: tuple[float, ...]  # model calls under way when a pause begins
    intervals_s: tuple[float, ...]


QUICK = Scale(
    {
        "rollouts": tuple(Size(n) for n in (16, 250, 1000)),
        "kB per rollout": tuple(Size(100, bytes_each=n) for n in (2_000, 200_000)),
    },
    {"agent servers": tuple(Size(100, agents=n) for n in (1, 8))},
    parked=tuple(Size(n, agents=8) for n in (1000, 4000)),
    parked_large=(Size(1000, bytes_each=20_000, agents=4),),
    repeats=5, rollouts=1000, rows=(2_000, 10_000), live=1000, calls_s=(1.0,),
    intervals_s=(1.0,),
)  # fmt: skip
FULL = Scale(
    {
        "rollouts": tuple(Size(n) for n in (16, 250, 1000, 4000, 10_000)),
        "kB per rollout": tuple(Size(1000, bytes_each=n) for n in (2_000, 20_000, 200_000)),
    },
    {
        "agent servers": tuple(Size(1000, agents=n) for n in (4, 16, 64)),
        "rollouts": tuple(Size(n, agents=16) for n in (250, 1000, 4000)),
    },
    parked=tuple(Size(n, agents=8) for n in (1000, 10_000, 100_000)),
    parked_large=(Size(10_000, bytes_each=20_000, agents=4),),
    repeats=5, rollouts=2_000, rows=(20_000, 200_000), live=10_000, calls_s=(0.1, 1.0, 30.0),
    intervals_s=(0.5, 1.0, 3.0),
)  # fmt: skip
# With real Ray and TransferQueue, where they are installed.
ROWS_ON_RAY = {"TransferQueue": (20_000,), "TransferQueueRows": (20_000, 200_000)}
ACTORS, LOGPROB_ROWS = (1, 4), 10_000


Sections = dict[str, Callable[[], Awaitable[list[Table]]]]


def sections_of(scale: Scale) -> Sections:
    async def others() -> list[Table]:
        return compared(scale.rollouts, 2_000)

    on_ray = scale is FULL and has_transfer_queue()
    sections: Sections = {
        "engine": lambda: overhead([1, 8], 20),
        # Early: what large fleets leave on the heap would be in its collections.
        "garbage": lambda: garbage([10_000 if scale is FULL else 2_000]),
        **{
            f"by {factor}": partial(growth, factor, sizes, scale.repeats)
            for factor, sizes in scale.sizes.items()
        },
        **{
            f"processes by {factor}": partial(scale_out, factor, sizes)
            for factor, sizes in scale.spread.items()
        },
        "parked": lambda: parked(scale.parked),
        "parked, 20 kB": lambda: parked(scale.parked_large),
        "parked, each a process": lambda: parked_apart(scale.parked_large[-1]),
        "ahead": lambda: written_ahead([Size(1), Size(250)]),
        "waits": lambda: waits(scale.calls_s),
        "weights": lambda: weight_updates(Size(10_000, agents=8), Size(scale.live), scale.repeats),
        "others": others,
        "data plane": lambda: cuts(scale.rows, ROWS_ON_RAY if on_ray else {}),
        "standing cost": lambda: standing(Size(16, turns=10, call_s=0.3, scattered=True), 3),
        "intervals": lambda: intervals(scale.intervals_s),
    }
    if on_ray:
        sections["top logprobs"] = lambda: top_logprobs(LOGPROB_ROWS)
        sections["actors"] = lambda: actors_on_ray(Size(500, agents=16), ACTORS)
    return sections


async def measured(sections: Sections) -> list[Table]:
    tables: list[Table] = []
    for name, measure in sections.items():
        with timed() as stretch:
            tables += await measure()
        print(f"{name}: {stretch.took_s:.0f} s", file=sys.stderr)
    return tables


def chosen(scale: Scale, names: Sequence[str]) -> Sections:
    """The sections of these names, or all. Raises SystemExit naming them for another name."""
    sections = sections_of(scale)
    if unknown := [name for name in names if name not in sections]:
        sys.exit(f"no section {unknown[0]!r}: choose from {', '.join(sections)}")
    return {name: sections[name] for name in names or sections}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("--full", action="store_true", help="all sizes; about a quarter of an hour")
    parser.add_argument("--rollouts", type=int, metavar="N", help="only a fleet of this size")
    parser.add_argument("--only", nargs="+", default=(), metavar="SECTION", help="by name")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results here")
    parser.add_argument("--record", action="store_true", help="replace the figures in the manual")
    given = parser.parse_args()
    if given.record and (given.only or given.rollouts or not (given.full and has_transfer_queue())):
        parser.error(
            "--record replaces every stored figure, so it needs a complete run: "
            "use `make bench-full`, without --only or --rollouts"
        )
    logging.getLogger("quiesce").setLevel(logging.ERROR)
    scale = FULL if given.full else QUICK
    sections = chosen(scale, given.only)
    if given.rollouts:
        sections = {"one size": lambda: growth("rollouts", [Size(given.rollouts)], repeats=5)}
    end_once()
    with tempfile.TemporaryDirectory(prefix="quiesce_bench_") as home:
        os.environ.update(private_home(Path(home)))
        tables = asyncio.run(measured(sections))
    report = Report(machine(), tables)
    print(*filter(None, report.markdown().values()), sep="\n\n")
    if given.json:
        given.json.write_text(report.to_json(), encoding="utf-8")
    if given.record:
        pages.REFERENCE.write_text(report.to_json(), encoding="utf-8")
        pages.update()


if __name__ == "__main__":
    main()
