"""A sample of test cases is reproducible, and each round gets a different one."""

from __future__ import annotations

from collections import Counter
from functools import partial
from itertools import islice
from unittest.mock import Mock

import pytest

from tests import sampling
from tests.fresh import REPOSITORY

CASES = range(100)


@pytest.fixture
def sample_of(monkeypatch: pytest.MonkeyPatch):
    def choose(name: str, count: int = 5) -> list[int]:
        monkeypatch.setattr(sampling, "name", lambda: name)
        return sampling.some(CASES, count, "a test")

    return choose


def test_a_sample_is_determined_by_its_name(sample_of) -> None:
    first, other = sample_of("4f2a91c"), sample_of("5081d3e")
    assert first == sample_of("4f2a91c") == sorted(first)
    assert len(first) == 5
    assert other != first
    assert sample_of(sampling.ALL) == sample_of("4f2a91c", 100) == [*CASES]


def test_every_case_is_sampled_within_200_rounds(sample_of) -> None:
    assert {case for number in range(200) for case in sample_of(str(number))} == {*CASES}


def test_a_new_case_displaces_at_most_one_other(sample_of) -> None:
    sample_of("42")
    before = sampling.some(CASES, 10, "a test", key=str)
    after = sampling.some([-1, *CASES], 10, "a test", key=str)
    assert {*after} - {*before} <= {-1}


def test_an_endless_sequence_is_sampled_at_every_nth_number(sample_of) -> None:
    sample_of("4f2a91c")
    first, *others = islice(sampling.numbers(partial(sampling.some, of="a test"), 10), 4)
    assert 1 <= first <= 10
    assert others == [first + 10, first + 20, first + 30]
    sample_of(sampling.ALL)
    assert [*islice(sampling.numbers(partial(sampling.some, of="a test"), 10), 12)] == [
        *range(1, 13)
    ]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("case", range(3))
def test_the_marker_leaves_cases_out(case: int, request: pytest.FixtureRequest) -> None:
    chosen = [item for item in request.session.items if item.name.startswith("test_the_marker")]
    assert len(chosen) <= 2 or sampling.name() == sampling.ALL


def test_tests_of_one_group_share_a_count(sample_of) -> None:
    sample_of("4f2a91c")
    mark = pytest.mark.sampled(2, among="drills").mark
    items = [Mock(nodeid=f"tests/test_{number}.py::test_it") for number in range(5)]
    for item in items:
        item.iter_markers_with_node.return_value = [(item, mark)]
    sampling.pytest_collection_modifyitems(Mock(getoption={"--one-in": 1}.get), items)
    assert len(items) == 2


@pytest.mark.parametrize(
    ("name", "one_in", "counts"),
    [("4f2a91c", 4, [3, 1, 9]), ("4f2a91c", 1, [9, 1, 9]), (sampling.ALL, 4, [9, 1, 9])],
)
def test_one_in_n_keeps_some_tests_of_every_file(sample_of, name: str, one_in: int, counts) -> None:
    sample_of(name)
    files = {"tests/test_many.py": 9, "tests/test_one.py": 1, "tests/released/test_roots.py": 9}
    items = [
        Mock(nodeid=f"{file}::test_{number}", iter_markers_with_node=lambda _: ())
        for file, count in files.items()
        for number in range(count)
    ]
    sampling.pytest_collection_modifyitems(Mock(getoption={"--one-in": one_in}.get), items)
    assert [*Counter(item.nodeid.partition("::")[0] for item in items).values()] == counts


def test_the_listed_paths_exist() -> None:
    assert [path for path in sampling.NEAR_DEPENDENCIES if not (REPOSITORY / path).exists()] == []
