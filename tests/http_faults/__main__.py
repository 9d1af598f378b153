"""`make test-http-faults` injects every kind of fault into the HTTP calls of a save and a restore.

    python -m tests.http_faults [words]     Run only the kinds whose name has one of the words.

Each run samples a fifth of the calls, and SAMPLE=all tries all of them. The output lists the
runs of each kind and how the saves ended: complete, without some rollouts, or aborted.

The exit code is 1 if there was a violation or a kind was never tried. With SAMPLE=all, it is also 1
if there is a phase of the hold in which no server was killed.
"""

from __future__ import annotations

import itertools
import logging
import sys
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context

from attrs import field, frozen

from quiesce.fsm.tables.hold import HOLD
from tests import sampling
from tests.harness.processes import disk, run
from tests.http_faults.faults import FAULTS
from tests.http_faults.scenarios import SAVES, SCENARIOS, Hit

AT_A_TIME = 2
STRIDE = 5  # The distance between sampled calls.
MAX_CALLS = 200  # A save has about 40 calls.
SHOWN = 600  # The number of characters shown for each violation.


@frozen
class Tried:
    """The results of one kind of fault at each call of one scenario. `runs` counts the runs in
    which the fault was injected, and `became` counts how their saves ended."""

    kind: str
    scenario: str
    runs: int
    died_in: frozenset[str]
    violations: Sequence[str]
    took_s: float
    became: Counter[str] = field(factory=Counter)


def once(scenario: str, kind: str, at: int) -> Hit | None:
    """Run a scenario with a fault at call `at`. Return None if it has fewer calls than that."""
    hits: list[Hit | None] = []
    with disk() as folder:

        async def main() -> None:
            hits.append(await SCENARIOS[scenario](folder / "root", kind, at))

        run(main(), seed=at)
    return hits[0]


def try_all(job: tuple[str, str]) -> Tried:
    scenario, kind = job
    logging.disable()  # The servers log a lot about these faults.
    begun, hits, violations = time.monotonic(), list[Hit](), list[str]()
    sample = partial(sampling.some, of=f"{scenario} {kind}")
    for at in itertools.islice(sampling.numbers(sample, STRIDE), MAX_CALLS):
        try:
            hit = once(scenario, kind, at)
        except Exception as error:  # noqa: BLE001  it is named, and the other calls are tried too
            text = f"{scenario}, {kind}, call {at}: {type(error).__name__}: {error}"
            violations.append(text[:SHOWN])
        else:
            if hit is None:
                break
            hits.append(hit)
    took_s = time.monotonic() - begun
    became = Counter(hit.became for hit in hits)
    runs = len(hits) + len(violations)
    return Tried(kind, scenario, runs, phases(hits), violations, took_s, became)


def phases(hits: Iterable[Hit]) -> frozenset[str]:
    """Return the phases of the hold in which a Gym server was killed."""
    return frozenset(hit.phase for hit in hits if hit.kind.startswith("server killed")) - {""}


def main(words: Sequence[str] = ()) -> int:
    kinds = [kind for kind in FAULTS if not words or any(word in kind for word in words)]
    begun = time.monotonic()
    with ProcessPoolExecutor(AT_A_TIME, mp_context=get_context("fork")) as pool:
        tried = list(pool.map(try_all, itertools.product(SCENARIOS, kinds)))
    return report(kinds, tried, time.monotonic() - begun)


def report(kinds: Sequence[str], tried: Sequence[Tried], took_s: float) -> int:
    """Print the table of results. Return 1 if anything failed, or else 0."""
    wrong = [text for result in tried for text in result.violations]
    runs = {kind: [result.runs for result in tried if result.kind == kind] for kind in kinds}
    print(f"{'':44}" + "".join(f"{name:>9}" for name in (*SCENARIOS, *SAVES)))
    for kind, counts in runs.items():
        became = sum((result.became for result in tried if result.kind == kind), Counter[str]())
        ends = [became[end] for end in SAVES]
        print(f"{kind:44}" + "".join(f"{count:9}" for count in (*counts, *ends)))
        wrong += [f"{kind}: never tried" for count in counts if not count]
    died_in = frozenset[str]().union(*(result.died_in for result in tried))
    if died_in:
        print(f"Gym servers were killed while {', '.join(sorted(died_in))}")
    if died_in and sampling.name() == sampling.ALL:
        wrong += [f"no server was killed while {state}" for state in set(HOLD.states) - died_in]
    print(*wrong, sep="\n")
    total = sum(map(sum, runs.values()))
    print(sampling.said())
    print(f"{total} runs, {len(runs)} kinds, {len(wrong)} violations, {took_s:.0f} s")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
