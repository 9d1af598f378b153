"""The model of a rollout's failures accepts the ROLLOUT table, and rejects wrong ones."""

import pytest
from attrs import evolve

from quiesce.fsm.checking.explore import explore
from quiesce.fsm.checking.model.failures import FailureModel
from quiesce.fsm.tables.rollout import POLICIES, ROLLOUT


@pytest.mark.parametrize("on_error", POLICIES)
def test_the_table_holds(on_error):
    assert explore(FailureModel(on_error)).problem == ""


def test_every_transition_is_taken():
    models = [FailureModel(on_error) for on_error in POLICIES]
    for model in models:
        explore(model)
    assert {row for model in models for _, row in model.rows_fired} == set(ROLLOUT.rows())


@pytest.mark.parametrize(
    ("state", "moves", "problem"),
    [
        ("masking", {"failed": "scoring"}, "got a reward"),
        ("playing", {"lost": "queued"}, "unbounded"),
        ("playing", {"broken": "deciding"}, "did not stop"),
        ("playing", {"failed": "restarting"}, "sampled again"),
        ("dropping", {"ok": "reporting"}, "exactly one end"),
    ],
)
def test_a_wrong_transition_is_found(state, moves, problem):
    lines = (evolve(it, moves=it.moves | moves) if it.name == state else it for it in ROLLOUT.lines)
    assert problem in explore(FailureModel("return", evolve(ROLLOUT, lines=tuple(lines)))).problem
