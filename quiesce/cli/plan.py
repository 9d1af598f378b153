"""`quiesce plan`: estimate how often to save, and what a crash costs with and without snapshots."""

from __future__ import annotations

import argparse
import math
from collections.abc import Iterator, Mapping
from typing import get_args

from attrs import asdict, evolve

from quiesce.cli.command import at_least, duration_s, print_result
from quiesce.engine import planning
from quiesce.engine.planning import WRITE_S, Cost, Workload
from quiesce.fsm.ports.config import Drain, EngineConfig
from quiesce.query.locations import OK, USAGE, Failed
from quiesce.util.parsing import number

DEFAULTS = EngineConfig()
DRAIN_TIMEOUT_S = DEFAULTS.prepare_timeout_s
OTHERS_S = (5, 30, 300)
MAX_INTERVAL_S = 86_400  # the longest that Config accepts
MAX_GROUP_TURNS = 100_000  # larger groups take too long to simulate
MIN_BARE_MTBF_S = 300  # a smaller number without a unit was probably meant as hours
SIBLINGS_KEPT = "finished siblings are kept"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce plan` to its parser."""
    parser.add_argument(
        "--calls", type=duration_s, required=True, metavar="TIME",
        help="average duration of one turn (model call and tools), such as 30s",
    )  # fmt: skip
    parser.add_argument(
        "--turns", type=at_least(1), required=True, metavar="N", help="average turns per rollout"
    )
    parser.add_argument(
        "--mtbf", required=True, metavar="TIME", help="mean time between crashes, such as 8h"
    )
    parser.add_argument(
        "--for", dest="saver", choices=("job", "engine"), default="engine",
        help="describe a Job or a run, or find an interval for an Engine (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument(
        "--drain", choices=get_args(Drain), default=DEFAULTS.drain,
        help="the Engine's drain: whether a save waits for model calls (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument(
        "--rollouts", type=at_least(1, most=10**6), default=1000, metavar="N",
        help="rollouts in flight; the drain waits for the slowest (default: 1000)",
    )  # fmt: skip
    parser.add_argument(
        "--pause", type=duration_s, metavar="TIME",
        help="how long a save holds rollouts, as quiesce trace reports it (default: estimated "
        "from --drain and --rollouts)",
    )  # fmt: skip
    parser.add_argument(
        "--siblings", type=at_least(1, most=4096), default=8, metavar="N",
        help="rollouts per prompt (default: 8)",
    )  # fmt: skip
    parser.add_argument(
        "--gpus", type=at_least(1, most=10**7), default=1000, metavar="N",
        help="GPUs in the job (default: 1000)",
    )  # fmt: skip


def execute(args: argparse.Namespace) -> int:
    """Run `quiesce plan`, and return its exit code."""
    if args.saver == "job":
        args.drain = "none"
        return _describe_job(args, _job(args))
    job = _job(args)
    best_s = _best_interval_s(job)
    others_s = (each for each in OTHERS_S if each > job.pause_s and each != round(best_s))
    saves = {f"quiesce, every {each:.0f} s": (job, each) for each in sorted([*others_s, best_s])}
    if _estimates_drain(args):
        undrained = evolve(job, pause_s=WRITE_S)
        interval_s = _best_interval_s(undrained)
        saves[f'drain="none", every {interval_s:.0f} s'] = undrained, interval_s
    saving = {name: planning.turns_are_kept(*save) for name, save in saves.items()}
    if all(cost.lost >= 1 for cost in saving.values()):
        raise Failed(
            f"no snapshot interval helps a job that crashes every {job.mtbf_s:g} s, with turns of "
            f"{job.turn_s:g} s and pauses of {job.pause_s:.4g} s; check the units",
            USAGE,
        )
    strategies = _without_quiesce(job) | saving
    pauses = {name: {"pause_s": variant.pause_s} for name, (variant, _) in saves.items()}
    facts = {  # all keys but `strategies` are keys of Config
        "snapshot_attempt_interval_s": round(best_s),
        **({} if args.pause else {"drain": args.drain}),
        "ways": {name: asdict(cost) | pauses.get(name, {}) for name, cost in strategies.items()},
    }
    head = f"snapshot_attempt_interval_s = {best_s:.0f}"
    if saving[f"quiesce, every {best_s:.0f} s"].lost > strategies[SIBLINGS_KEPT].lost:
        head += " at best; for this job, pauses cost more than crashes"
    table = _table(strategies, args.gpus)
    print_result(
        args, facts, [head, _assumption(args, job), "", *table, *_notes(args, job, strategies)]
    )
    return OK


def _describe_job(args: argparse.Namespace, job: Workload) -> int:
    """Print what crashes cost a `Job`, which chooses its own interval."""
    cheap_s = planning.mean_pause_delay_s(job) / DEFAULTS.max_lost_share - job.pause_s
    interval_s = min(max(1.0, cheap_s), DEFAULTS.max_backoff_s)
    logged = planning.turns_are_kept(job, math.inf, has_log=True)
    strategies = _without_quiesce(job) | {
        "Job, with its log": logged,
        f"Job, saving every {interval_s:.0f} s": planning.turns_are_kept(job, interval_s),
    }
    facts = {
        "snapshot_attempt_interval_s": "auto",
        **({} if args.pause else {"drain": args.drain}),
        "ways": {name: asdict(cost) for name, cost in strategies.items()},
    }
    lines = [
        'snapshot_attempt_interval_s = "auto", which is the default',
        _assumption(args, job),
        "",
        *_table(strategies, args.gpus),
        "note: the last row is for a job with shared state, whose rollouts return to its snapshot",
        *_notes(args, job, strategies),
    ]
    print_result(args, facts, lines)
    return OK


def _without_quiesce(job: Workload) -> dict[str, Cost]:
    return {
        "prompts start over": planning.prompts_start_over(job),
        SIBLINGS_KEPT: planning.siblings_are_kept(job),
    }


def _best_interval_s(job: Workload) -> float:
    """Return the save interval that loses the least time, between one second and one day."""
    return min(max(1.0, planning.best_interval_s(job)), MAX_INTERVAL_S)


def _estimates_drain(args: argparse.Namespace) -> bool:
    """Return whether the pause must include an estimated wait for model calls in flight."""
    return args.pause is None and args.drain == "calls"


def _pause_s(args: argparse.Namespace) -> float:
    """Return how long a save pauses rollouts: the value of --pause, or an estimate."""
    if _estimates_drain(args):
        return WRITE_S + min(planning.drain_s(args.calls, args.rollouts), DRAIN_TIMEOUT_S)
    return float(args.pause or WRITE_S)


def _assumption(args: argparse.Namespace, job: Workload) -> str:
    """Return the line of output that says which pause length the plan assumes."""
    if args.pause:
        return f"for pauses of {job.pause_s:g} s, including any drain"
    if args.drain == "none":
        return f'for drain="none": a save pauses for about {job.pause_s:g} s, plus any tool calls'
    return (
        f'for drain="calls": a save waits about {job.pause_s:.3g} s for the slowest of '
        f"{args.rollouts:,} calls in flight"
    )


def _job(args: argparse.Namespace) -> Workload:
    """Build the job to simulate from the arguments. Raises `Failed` for implausible ones."""
    if args.turns * args.siblings > MAX_GROUP_TURNS:
        limit = f"--turns times --siblings must be at most {MAX_GROUP_TURNS:,}"
        raise Failed(f"{limit}; --turns counts the turns of one rollout", USAGE)
    try:
        mtbf_s = duration_s(args.mtbf)
    except argparse.ArgumentTypeError as error:
        raise Failed(f"argument --mtbf: {error}", USAGE) from None
    if number(args.mtbf) is not None and mtbf_s < MIN_BARE_MTBF_S:
        raise Failed(
            f"--mtbf {mtbf_s:g} means a crash every {mtbf_s:g} seconds; did you mean "
            f"--mtbf {mtbf_s:g}h? For seconds, write {mtbf_s:g}s",
            USAGE,
        )
    return Workload(args.calls, args.turns, mtbf_s, _pause_s(args), args.siblings)


def _table(strategies: Mapping[str, Cost], gpus: int) -> Iterator[str]:
    """Yield the lines of a table that compares the cost of each recovery strategy."""
    yield f"{'after a crash':<28}{'repeated':>12}{'time lost':>12}{'GPU-hours a day':>18}"
    for name, cost in strategies.items():
        again = f"{cost.redone_s / 60:.1f} min"
        yield f"{name:<28}{again:>12}{cost.lost:>12.2%}{cost.lost * gpus * 24:>18,.0f}"


def _notes(
    args: argparse.Namespace, job: Workload, strategies: Mapping[str, Cost]
) -> Iterator[str]:
    """Yield caveats about the estimate, and hints about arguments that look mistaken."""
    if any(cost.lost >= 1 for cost in strategies.values()):
        yield "note: at 100%, the next crash usually comes before the lost work is repeated"
    if _estimates_drain(args) and job.pause_s >= DRAIN_TIMEOUT_S:
        yield (
            f"note: the drain ends at prepare_timeout_s ({DRAIN_TIMEOUT_S:g} s), and the snapshot "
            "leaves out slower rollouts; that loss is not included"
        )
    if args.pause and args.drain == "calls" and job.pause_s < job.turn_s / 2:
        yield 'note: a pause this short needs drain="none"; "calls" waits for the slowest call'
    if args.pause and job.pause_s > max(job.turn_s, 10):
        pause = f"{job.pause_s:g}"
        yield f"note: a pause of {pause} s is longer than a turn; for milliseconds, write {pause}ms"
