"""Run the benchmarks and print the report. docs/reference/performance.md describes the method."""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import resource
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path

from attrs import evolve

from benchmarks import pages
from benchmarks.ahead import written_ahead
from benchmarks.cluster import cluster
from benchmarks.fleet import Size
from benchmarks.garbage import garbage
from benchmarks.intervals import intervals
from benchmarks.measure import temporary_folder, timed
from benchmarks.parked import parked
from benchmarks.peers.compare import CONTENDERS, compare
from benchmarks.reference_job import MEASURED_TURNS, long_turn, reference_job
from benchmarks.report import Report, Section, machine
from benchmarks.rows import cuts, top_logprobs
from benchmarks.saves import growth
from benchmarks.scale_out import scale_out
from benchmarks.scaling import scaling
from benchmarks.slow_tools import slow_tools
from benchmarks.tables import Table
from benchmarks.trainer import DEFAULT, TRANSFER_QUEUE
from benchmarks.waits import waits
from benchmarks.weights import weight_updates
from benchmarks.workload import Shape
from quiesce.demo import local_ray
from quiesce.demo.processes import raise_on_first_signal

DEFAULT_SECTIONS = ("job", "scaling", "slow-tools", "long-turn", "peers", "job-on-ray")
NEEDED = ("transfer_queue", "dbos", "langgraph")
SIZES = {"rollouts": 256, "turns": 50, "tokens": 100_000, "call_s": 1.0, "time_scale": 1.0}
SLOW_TURNS = 30  # enough that no rollout with slow tools ends before the last kill
PEER_ROLLOUTS, GROUP_SIZE = 32, 8

Sections = Mapping[str, Callable[[], Awaitable[list[Table]]]]


def sections_of(
    *, rollouts: int, turns: int, tokens: int, call_s: float, time_scale: float
) -> Sections:
    shape = Shape(rollouts, turns, GROUP_SIZE, waiting_groups=max(1, rollouts // GROUP_SIZE // 8))
    few = evolve(shape, rollouts=min(rollouts, PEER_ROLLOUTS), waiting_groups=0)
    return {
        "job": lambda: reference_job(shape, DEFAULT),
        "scaling": lambda: scaling(shape),
        "slow-tools": lambda: slow_tools(evolve(few, turns=SLOW_TURNS), time_scale),
        "long-turn": lambda: long_turn(tokens),
        "peers": lambda: compare(few, CONTENDERS, call_s, repeats=5),
        "job-on-ray": lambda: reference_job(shape, TRANSFER_QUEUE),
        # This runs early, because objects that large fleets leave behind would slow collections.
        "garbage": lambda: garbage([10_000]),
        "short-rollouts": lambda: growth([Size(n) for n in (250, 1000, 10_000)], repeats=5),
        "servers": lambda: scale_out([Size(1000, agents=n) for n in (4, 16, 64)]),
        "cluster": lambda: cluster((10, 100, 1000)),
        "parked": lambda: parked([Size(n, agents=8) for n in (10_000, 100_000)]),
        "ahead": lambda: written_ahead([Size(1), Size(250)]),
        "waits": lambda: waits((0.1, 1.0, 30.0)),
        "weights": lambda: weight_updates(Size(10_000, agents=8), Size(10_000), repeats=5),
        "intervals": lambda: intervals((0.5, 1.0, 3.0)),
        "many-rows": lambda: cuts(20_000),
        "top-logprobs": lambda: top_logprobs(10_000),
    }


async def measured(sections: Sections) -> Report:
    """Run the sections, and print the tables of each as it ends."""
    results = {}
    for name, measure in sections.items():
        with timed() as stretch:
            tables = await measure()
        results[name] = Section(machine(), tables)
        print(results[name].text(), end="\n\n", flush=True)
        print(f"{name}: {stretch.took_s:.0f} s", file=sys.stderr)
    return Report(results)


def parsed(arguments: Sequence[str] | None) -> tuple[argparse.Namespace, Sections]:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    add, names = parser.add_argument, list(sections_of(**SIZES))
    add("--only", nargs="+", choices=names, metavar="SECTION", help=f"of {', '.join(names)}")
    add("--full", action="store_true", help=f"all sections, not only {', '.join(DEFAULT_SECTIONS)}")
    add("--rollouts", type=int, metavar="N", help="live rollouts of the reference job")
    add("--turns", type=int, metavar="N", help="their turns, of 600 tokens each")
    add("--tokens", type=int, metavar="N", help="the length of the rollout of long-turn")
    add("--call-s", type=float, metavar="S", help="the peers' model calls in the runs with kills")
    add("--time-scale", type=float, metavar="X", help="multiplies the durations of slow-tools")
    add("--json", type=Path, metavar="FILE", help="also write the results here")
    add("--record", action="store_true", help="replace these sections' figures in the manual")
    parser.set_defaults(**SIZES)
    given = parser.parse_args(arguments)
    sizes = {name: getattr(given, name) for name in SIZES}
    if given.record and sizes != SIZES:
        parser.error("--record needs the default sizes, because the manual describes those.")
    if given.rollouts < 1 or given.rollouts % GROUP_SIZE:
        parser.error(f"--rollouts must be a multiple of the group size, {GROUP_SIZE}.")
    if given.turns < 5 or given.tokens <= 500 * (MEASURED_TURNS + 1):
        parser.error("--turns must be at least 5, and --tokens at least 6000.")
    if not 0 < given.time_scale <= 100:
        parser.error("--time-scale must be above 0, and at most 100.")
    chosen = given.only or (names if given.full else DEFAULT_SECTIONS)
    return given, {name: run for name, run in sections_of(**sizes).items() if name in chosen}


def main(arguments: Sequence[str] | None = None) -> None:
    given, sections = parsed(arguments)
    if not given.only and (missing := [name for name in NEEDED if find_spec(name) is None]):
        sys.exit(f"{', '.join(missing)}: not installed. Run `make bench`, which installs them.")
    logging.getLogger("quiesce").setLevel(logging.ERROR)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # each live rollout has connections
    raise_on_first_signal()
    with temporary_folder() as home:
        os.environ.update(local_ray.environment() | local_ray.private_home(home))
        report = asyncio.run(measured(sections))
    print(report.text())
    if given.json:
        given.json.write_text(report.to_json(), encoding="utf-8")
    if given.record:
        pages.record(report, order=list(sections_of(**SIZES)))


if __name__ == "__main__":
    main()
