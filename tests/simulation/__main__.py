"""A deterministic simulation of complete jobs, which combines random operations and faults.

python -m tests.simulation --seconds 180    run fresh seeds on all cores
python -m tests.simulation --seeds 0:5000   run these seeds
python -m tests.simulation --replay 17      shrink a failing seed and print its event log
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import os
import random
import sys
import time
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, ProcessPoolExecutor, wait

import msgspec

from tests import sampling
from tests.simulation.cases import Case, case_of, is_job_seed
from tests.simulation.runner import play, shrink, warm_up
from tests.simulation.story import Story


def play_seed(seed: int) -> Story:
    story = play(case_of(seed))
    story.lines.clear()
    return story


def stories(seeds, seconds: float, workers: int):
    end_s, seeds = time.monotonic() + seconds, iter(seeds)
    with ProcessPoolExecutor(workers, multiprocessing.get_context("fork")) as pool:
        running = set()
        while True:
            wanted = 2 * workers - len(running) if time.monotonic() < end_s else 0
            running |= {pool.submit(play_seed, seed) for seed in itertools.islice(seeds, wanted)}
            if not running:
                return
            done, running = wait(running, return_when=FIRST_COMPLETED)
            yield from (future.result() for future in done)


def explore(seeds, seconds: float, workers: int) -> bool:
    counts = Counter()
    limits = Counter()
    expected = Counter()
    failed = []
    for story in stories(seeds, seconds, workers):
        counts += story.counts + Counter(seeds=1)
        limits += Counter(story.limits.keys())
        expected.update(story.expected)
        counts["seeds with a known fault"] += bool(story.expected)
        failed += [story.seed] * bool(story.failures)
        for kind, detail in story.failures.items():
            print(f"seed {story.seed}: {kind}: {detail[-300:]}", flush=True)
    print(", ".join(f"{count:,} {name}" for name, count in counts.most_common()))
    for kind, count in limits.most_common():
        print(f"{count:5} seeds met a documented limit: {kind}")
    for name, count in expected.most_common():
        print(f"{count:5} seeds may have met a known fault: {name}")
    print(f"{len(failed)} of {counts['seeds']} seeds failed")
    if failed:
        print(f"Replay one with: python -m tests.simulation --replay {min(failed)}")
    return not failed


def replay(given: str, *, is_verbose: bool, is_strict: bool, shrinks: bool) -> bool:
    case = case_of(int(given)) if given.isdecimal() else msgspec.json.decode(given, type=Case)
    if shrinks and (failures := play(case, is_strict=is_strict).failures):
        case = shrink(case, next(iter(failures)), is_strict=is_strict)
    story = play(case, is_verbose=is_verbose, is_strict=is_strict)
    print(*story.lines, *story.failures.values(), sep="\n")
    print(f"This case: --replay '{msgspec.json.encode(case).decode()}'")
    return not story.failures


def main() -> None:
    if os.environ.get("PYTHONHASHSEED") != "0":  # A case depends on the iteration order of sets.
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    add = parser.add_argument
    add("--seconds", type=float, default=float("inf"), help="start no seed after this time")
    add("--seeds", metavar="FIRST:END", help="the default follows from the sample, and has no end")
    add("--only-jobs", action="store_true", help="skip the seeds of the assembled parts")
    add("--workers", type=int, default=len(os.sched_getaffinity(0)))
    add("--replay", metavar="SEED|JSON")
    add("--no-shrink", action="store_true", help="replay the case as it is")
    add("--strict", action="store_true", help="let known faults fail the replay too")
    add("-v", "--verbose", action="store_true", help="show every request of the replay")
    given = parser.parse_args()
    warm_up()
    if given.replay:
        passed = replay(
            given.replay,
            is_verbose=given.verbose,
            is_strict=given.strict,
            shrinks=not given.no_shrink,
        )
    else:
        seeds = itertools.count(random.Random(sampling.name()).randrange(10**9))
        seeds = range(*map(int, given.seeds.split(":"))) if given.seeds else seeds
        seeds = filter(is_job_seed, seeds) if given.only_jobs else seeds
        passed = explore(seeds, given.seconds, given.workers)
    sys.stdout.flush()
    os._exit(not passed)  # The killed processes of the warm-up must not be finalized.


if __name__ == "__main__":
    main()
