"""Runs the steps of CI within 40 minutes, in fresh environments, and reports every failure."""

from __future__ import annotations

import argparse
import math
import os
import shlex
import shutil
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path

from tests.ci import changes, rounds
from tests.ci.processes import ProcessTree
from tests.ci.steps import PROMISED, REQUIRED, STEPS, Step, plan

BUDGET_S = 39 * 60  # The last minute is for stopping a step.
# On a slow machine, promised suites and required steps may exceed the budget by this much.
OVERTIME_S = {PROMISED: 15 * 60, REQUIRED: 30 * 60}
# A step hangs if it prints nothing for HANG_S, or runs that much longer than a busy machine needs.
HANG_S = 12 * 60
BUSY_FACTOR = 4
LOGS = Path("build/ci")
TAIL_LINES = 20


class Outcome(StrEnum):
    PASSED = "passed"
    FAILED = "FAILED"
    HUNG = "HUNG"
    TOO_LATE = "TOO LATE"
    CUT_OFF = "cut off"
    LEFT_OUT = "left out"


FAILURES = (Outcome.FAILED, Outcome.HUNG, Outcome.TOO_LATE)


@dataclass(frozen=True)
class Result:
    step: Step
    outcome: Outcome
    took_s: float = 0
    failed_tests: Sequence[str] = ()
    last_lines: Sequence[str] = ()


def main() -> int:
    by_name = {step.name: step for step in STEPS}
    parser = argparse.ArgumentParser(prog=".ci/run", description=__doc__)
    add = parser.add_argument
    add("steps", nargs="*", help="run only these, in the existing environments and with no budget")
    add("--release", action="store_true", help="run every step, with no budget")
    add("--since", metavar="COMMIT", help="choose slow suites by the changes since this commit")
    add("--list", action="store_true", help="print the steps in order, and run nothing")
    given = parser.parse_args()
    if unknown := [name for name in given.steps if name not in by_name]:
        parser.error(f"There is no step {unknown[0]}. Choose from: {', '.join(by_name)}.")
    if given.steps and given.release:
        parser.error("--release runs every step. Give either that or the names of steps.")
    if given.since is not None and not changes.is_commit(given.since):
        parser.error(f"There is no commit {given.since!r}. Give --since a commit or a branch.")

    round_number = len(rounds.of_checkout())
    sample = os.environ.get("SAMPLE") or str(round_number)
    if given.steps or given.release:
        steps = [by_name[name] for name in given.steps or by_name]
        deadline = math.inf
    else:
        turn = int(sample) if sample.isdecimal() else round_number
        steps = plan(STEPS, turn, changes.batches(given.since), changes.tracked_files())
        deadline = time.monotonic() + BUDGET_S
    print(f"SAMPLE={sample}", flush=True)
    if given.list:
        for step in steps:
            tier = step.tier.name.lower()
            print(f"{step.name:22}{step.estimate_s:5} s  {tier:10}{step.chosen_by}".rstrip())
        return 0

    os.environ.update(SAMPLE=sample, RAY_USAGE_STATS_ENABLED="0")
    if not given.steps:
        for environment in (*Path().glob(".venv"), *Path().glob(".venv-*")):
            shutil.rmtree(environment)
    try:
        return report(run_all(steps, deadline), sample)
    except KeyboardInterrupt:
        print(f"The run was interrupted. The logs so far are in {LOGS}.")
        return 130


def run_all(steps: Sequence[Step], deadline: float) -> list[Result]:
    results = []
    for step in steps:
        ends_at = deadline + OVERTIME_S.get(step.tier, 0)
        needs_s = 0 if step.tier in OVERTIME_S else step.estimate_s
        if time.monotonic() + needs_s < ends_at:
            result = run(step, ends_at)
        else:
            result = Result(step, Outcome.LEFT_OUT)
        if step.tier is REQUIRED and result.outcome in (Outcome.CUT_OFF, Outcome.LEFT_OUT):
            result = replace(result, outcome=Outcome.TOO_LATE)
        results.append(result)
    return results


def run(step: Step, deadline: float) -> Result:
    LOGS.mkdir(parents=True, exist_ok=True)
    log = LOGS / f"{step.name}.log"
    failures = LOGS / f"{step.name}.failures"
    failures.write_text("")
    args = step.args.split()
    if step.skips is not None:
        args += ["-q", f"--strict-skips={step.skips}", f"--failures-to={failures}"]
    print(f"\n=== {step.name}", flush=True)
    started_at = time.monotonic()
    tree = ProcessTree(step.command(args), log)
    try:
        outcome = wait(tree, deadline, started_at + BUSY_FACTOR * step.estimate_s)
        # Read this before stopping the step, which makes the tests in flight fail too.
        failed_tests = sorted(set(failures.read_text().splitlines()))
    finally:
        tree.stop()
    if failed_tests and outcome is Outcome.CUT_OFF:
        outcome = Outcome.FAILED
    last_lines = log.read_text(errors="replace").splitlines()[-TAIL_LINES:]
    return Result(step, outcome, time.monotonic() - started_at, failed_tests, last_lines)


def wait(tree: ProcessTree, deadline: float, overdue_at: float) -> Outcome:
    while (code := tree.poll()) is None:
        if time.monotonic() > min(tree.last_output_at, overdue_at) + HANG_S:
            return Outcome.HUNG
        if time.monotonic() > deadline:
            return Outcome.CUT_OFF
    return Outcome.FAILED if code else Outcome.PASSED


def report(results: Sequence[Result], sample: str) -> int:
    """Print all that a reader of the log's end needs, and return the run's exit code."""
    failed = [one for one in results if one.outcome in FAILURES]
    not_run = [one for one in results if one.outcome in (Outcome.CUT_OFF, Outcome.LEFT_OUT)]
    for result in failed:
        print(f"\n=== The end of {LOGS / result.step.name}.log", *result.last_lines, sep="\n")

    print(f"\n{'step':22}{'outcome':9}{'seconds':>8}{'estimate':>10}")
    for result in results:
        step = result.step
        print(f"{step.name:22}{result.outcome:9}{result.took_s:8.0f}{step.estimate_s:10}")
    print(f"{'total':31}{sum(result.took_s for result in results):8.0f}")

    prefix = f"  SAMPLE={shlex.quote(sample)}"
    if others := [result.step.name for result in not_run if not result.step.chosen_by]:
        print("\nThere was no time for these suites of the rotation:")
        print(prefix, ".ci/run", *others)
    if chosen := [result.step.name for result in not_run if result.step.chosen_by]:
        print("\nThere was no time for these suites, although their files have changed:")
        print(prefix, ".ci/run", *chosen)
    if failed:
        print("\nRepeat the failures with:")
    for result in failed:
        print(prefix, ".ci/run", result.step.name)
        for test in result.failed_tests:
            print(prefix, shlex.join(result.step.command([f"--only={test}"])))
    passed = len(results) - len(failed) - len(not_run)
    print(f"\nSteps: {passed} passed, {len(failed)} failed, {len(not_run)} not run")
    return int(bool(failed))


if __name__ == "__main__":
    raise SystemExit(main())
