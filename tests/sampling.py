"""Samples test cases where running all of them is slow. Each round of commits runs another subset.

The sample's name alone determines the subset, and the examples that Hypothesis draws. Every run
prints that name. `SAMPLE=42` repeats a run, and `SAMPLE=all` runs all cases.
"""

from __future__ import annotations

import hashlib
import itertools
import math
import os
import random
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from operator import attrgetter

import pytest
from hypothesis import HealthCheck, settings

from tests.ci import rounds

ALL = "all"
NODE_ID = attrgetter("nodeid")


@cache
def name() -> str:
    """Return the sample's name: $SAMPLE if it is set, or else the number of the round."""
    return os.environ.get("SAMPLE") or str(len(rounds.of_checkout()))


def said() -> str:
    """Return the description of the sample that every suite prints."""
    if name() == ALL:
        return "all cases"
    return f"a sample: SAMPLE={name()} repeats it, SAMPLE={ALL} tries all cases"


def some[T](
    cases: Sequence[T], count: int, of: str, key: Callable[[T], str] | None = None
) -> list[T]:
    """Return `count` of the cases, in their order. `of` names the set and seeds the choice.

    Each case draws its own lot, by `key` or else by position. So a fix that adds a case displaces
    at most one other.
    """
    if name() == ALL or len(cases) <= count:
        return list(cases)
    labels = map(key, cases) if key else range(len(cases))
    lots = [hashlib.sha256(f"{name()} {of} {label}".encode()).digest() for label in labels]
    chosen = sorted(range(len(cases)), key=lots.__getitem__)[:count]
    return [cases[number] for number in sorted(chosen)]


def numbers(sample: Callable[[Sequence[int], int], list[int]], stride: int) -> Iterator[int]:
    """Yield 1, 2, 3 and so on forever, or only every `stride`-th number in a sampled run."""
    begins = sample(range(1, stride + 1), 1)
    for beyond in itertools.count(0, stride):
        yield from (begin + beyond for begin in begins)


# -- as a plugin of pytest -------------------------------------------------------------------------

# HYPOTHESIS_PROFILE=soak draws ten times as many examples as SAMPLE=all, and new ones in every run.
SOAK = os.environ.get("HYPOTHESIS_PROFILE") == "soak"
EXAMPLES = 3_000 if SOAK else 300 if name() == ALL else 60
settings.register_profile(
    "quiesce",
    database=None,
    derandomize=False,  # Hypothesis turns this on in CI, and would then ignore the seed.
    deadline=None,
    max_examples=EXAMPLES,
    stateful_step_count=40,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
)
settings.load_profile("quiesce")

# --one-in never samples these, because they rely on details of a dependency or of Python itself.
NEAR_DEPENDENCIES = (
    "tests/docs/test_monitoring.py",  # prometheus-client
    "tests/integration/",  # uvicorn, starlette, httpx
    "tests/released/",  # files written by other versions
    "tests/security/test_bodies.py",  # starlette
    "tests/security/test_heads.py",  # uvicorn, httptools
    "tests/security/test_requests.py",  # msgspec, cattrs
    "tests/security/test_tls.py",  # uvicorn, httpx
    "tests/unit/fsm/ports/",  # attrs, cattrs
    "tests/unit/fsm/running/test_gc_control.py",  # Python's garbage collector
    "tests/unit/participants/gym/client/test_http1.py",  # h11
    "tests/unit/participants/gym/protocol/",  # msgspec, cattrs
    "tests/unit/quiesce/replay/patches/",  # aiohttp, httpx, asyncio
    "tests/unit/quiesce/replay/test_collector.py",  # Python's garbage collector
    "tests/unit/quiesce/run/task_files/test_excel.py",  # openpyxl
    "tests/unit/quiesce/util/test_json_values.py",  # msgspec
    "tests/unit/quiesce/cli/test_trace.py",  # OpenTelemetry
    "tests/unit/storage/bucket/",  # obstore, botocore
    "tests/unit/storage/format/",  # msgspec, cattrs
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--one-in",
        type=int,
        choices=range(1, 11),
        default=1,
        metavar="N",
        help="of each file's tests sample one in N, except those that are near a dependency",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "sampled(count, among=None): so many cases in each sample")
    if config.option.hypothesis_seed is None:
        new = str(random.SystemRandom().randrange(2**32))
        config.option.hypothesis_seed = new if SOAK else name()


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    seed = config.option.hypothesis_seed
    terminalreporter.write_line(f"--hypothesis-seed={seed} repeats it" if SOAK else said())


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Sample after -k and -m have been applied, so that a test selected by name always runs."""
    left_out = _beyond_their_count(items)
    rest = [item for item in items if item not in left_out]
    left_out |= _beyond_their_share(rest, config.getoption("--one-in"))
    if left_out:
        config.hook.pytest_deselected(items=[item for item in items if item in left_out])
        items[:] = [item for item in items if item not in left_out]


def _beyond_their_count(items: Sequence[pytest.Item]) -> set[pytest.Item]:
    """Return the items to deselect so that each `sampled` mark keeps only its count of cases.

    The cases of a test are its parameters, and those of a class or a module are its tests. Tests
    that are marked with the same `among` share one count.
    """
    whole = defaultdict[tuple[str, int], list[pytest.Item]](list)
    for item in items:
        for node, mark in item.iter_markers_with_node("sampled"):
            group = mark.kwargs.get("among") or node.nodeid.partition("[")[0]
            whole[group, mark.args[0]].append(item)
    left_out = set[pytest.Item]()
    for (of, count), cases in whole.items():
        left_out |= {*cases} - {*some(cases, count, of, NODE_ID)}
    return left_out


def _beyond_their_share(items: Sequence[pytest.Item], one_in: int) -> set[pytest.Item]:
    """Return the items that --one-in deselects. Every file keeps at least one test."""
    files = defaultdict[str, list[pytest.Item]](list)
    for item in items:
        files[item.nodeid.partition("::")[0]].append(item)
    left_out = set[pytest.Item]()
    for file, tests in files.items():
        if not file.startswith(NEAR_DEPENDENCIES):
            left_out |= {*tests} - {*some(tests, math.ceil(len(tests) / one_in), file, NODE_ID)}
    return left_out
