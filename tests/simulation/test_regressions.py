"""Shrunk cases, each of which exposed a bug in the product."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from tests.simulation.cases import Case
from tests.simulation.runner import play

LINES = Path(__file__).with_name("regressions.jsonl").read_text().splitlines()
CASES = [msgspec.json.decode(line, type=Case) for line in LINES]

pytestmark = pytest.mark.xdist_group("simulation")


@pytest.mark.parametrize("case", CASES, ids=lambda case: str(case.seed))
def test_a_regression_case_passes_the_oracle(simulator, case):
    assert simulator(play, case, is_strict=True).failures == {}
