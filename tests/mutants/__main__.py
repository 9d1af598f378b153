"""`make mutants` removes each safeguard from a copy of the tree, and checks that its test fails.

    python -m tests.mutants [words]     words: parts of a file's or a test's name; default: all

First, all the named tests must pass on an unchanged copy. Then, two at a time, each safeguard is
removed from its own copy, and its test is run there. The exit code is 1 if a mutant survives, or if
the list does not match the tree.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from attrs import frozen

from tests import sampling
from tests.mutants.safeguard import Safeguard, apply, problem_of
from tests.mutants.safeguards import SAFEGUARDS

ROOT = Path(__file__).parents[2]
AT_A_TIME = 2
TEST_LIMIT_S = 30  # A test that hangs without its safeguard counts as detecting the mutant.
RUN_LIMIT_S = 300  # A run whose threads never end counts as a fault of the test.
ALL_LIMIT_S = 600  # For all tests on the unchanged copy. It is generous, for a busy machine.
FAILED = 1  # pytest's exit code for "tests were collected and run, and some failed"
PYTEST = ("-m", "pytest", "-q", "-x", "-p", "no:cacheprovider")


@frozen
class Verdict:
    """The result for one safeguard. `problem` is empty if its test failed without it."""

    safeguard: Safeguard
    problem: str
    took_s: float


def main(words: Sequence[str] = ()) -> int:
    rows = [row for row in SAFEGUARDS if not words or _has(row, words)]
    if wrong := [problem for row in SAFEGUARDS if (problem := problem_of(row, ROOT))]:
        print(*wrong, sep="\n")
        return 1
    if not rows:
        print(f"no safeguard has {' '.join(words)!r} in it")
        return 1
    with tempfile.TemporaryDirectory(prefix="quiesce-mutants-") as folder:
        whole = _copied(ROOT, Path(folder) / "whole")
        if problem := _unchanged(whole, rows):
            print(problem)
            return 1
        return report(judge(rows, whole))


def judge(rows: Iterable[Safeguard], whole: Path) -> Iterable[Verdict]:
    """Yield each row's verdict in order. `whole` is the tree to copy, and is not modified."""

    def verdict(numbered: tuple[int, Safeguard]) -> Verdict:
        number, safeguard = numbered
        begun = time.monotonic()
        tree = _copied(whole, whole.parent / f"mutant-{number}", os.link)
        apply(safeguard, tree)
        try:
            limit = f"--timeout={TEST_LIMIT_S}"
            problem = _meaning(_run_tests(tree, [limit, safeguard.test], RUN_LIMIT_S))
        except subprocess.TimeoutExpired as late:
            problem = f"it did not end: {late}"
        shutil.rmtree(tree)
        return Verdict(safeguard, problem, time.monotonic() - begun)

    with ThreadPoolExecutor(AT_A_TIME) as pool:
        yield from pool.map(verdict, enumerate(rows))


def report(verdicts: Iterable[Verdict]) -> int:
    """Print each verdict as soon as it is known. Return 1 if any mutant survived.

    Survivors are explained at the end, because only the tail of a long log may be retained.
    """
    killed, survivors = 0, []
    for verdict in verdicts:
        row, mark = verdict.safeguard, "SURVIVED" if verdict.problem else "killed"
        print(f"{mark:9}{verdict.took_s:5.1f} s  {row.file}  {row.protects}", flush=True)
        if verdict.problem:
            survivors.append(f"{row.file} without {row.line!r}, {row.test}: {verdict.problem}")
        else:
            killed += 1
    print(*survivors, f"{killed} killed, {len(survivors)} survived", sep="\n")
    return int(bool(survivors))


def _has(row: Safeguard, words: Sequence[str]) -> bool:
    return any(word in f"{row.file} {row.test}" for word in words)


def _copied(tree: Path, to: Path, copy: Callable[[str, str], object] = shutil.copy2) -> Path:
    """Copy the tree with its compiled files, which stay valid as their sources keep their times.

    Symbolic links stay links, so that imports through them see the mutated file.
    """
    leftovers = shutil.ignore_patterns(".?*", "build", "*.egg-info")
    return shutil.copytree(tree, to, symlinks=True, ignore=leftovers, copy_function=copy)


def _unchanged(tree: Path, rows: Iterable[Safeguard]) -> str:
    done = _run_tests(tree, sorted({row.test for row in rows}), ALL_LIMIT_S)
    if done.returncode == 0:
        return ""
    return f"the tests fail with every safeguard in place:\n{done.stdout}{done.stderr}"


def _run_tests(
    tree: Path, arguments: Iterable[str], limit_s: float
) -> subprocess.CompletedProcess[str]:
    """Run pytest in `tree`, which it and its servers import instead of any installed copy."""
    environment = os.environ | {"PYTHONPATH": str(tree)}
    environment["SAMPLE"] = sampling.ALL  # Run every case, since only one of them may fail.
    command = [sys.executable, *PYTEST, *arguments]
    return subprocess.run(
        command,
        cwd=tree,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=limit_s,
    )


def _meaning(done: subprocess.CompletedProcess[str]) -> str:
    if done.returncode == FAILED:
        return ""
    if done.returncode == 0:
        return "it passes all the same: nothing holds this safeguard"
    return f"it did not run (exit code {done.returncode}):\n{done.stdout[-2000:]}{done.stderr}"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
