"""Checks that the parity comparison can fail, by planting faults that it must report."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import pytest

from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.ledger import RolloutLedger
from quiesce.participants.controller.loader import ListLoader
from quiesce.participants.controller.restoring import GymPart
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.data_plane.plane import TRAIN
from tests.crashes.parity.checking import check
from tests.crashes.parity.learners import PLANS
from tests.crashes.parity.played import Dice
from tests.crashes.parity.runs import Crash, run
from tests.harness.job import MODEL
from tests.harness.network import Network

Patch = pytest.MonkeyPatch


def a_row_is_dropped(patch: Patch) -> None:
    rows = RlController.rows

    async def less(self: RlController, step: int) -> dict[str, dict[str, Any]]:
        found = await rows(self, step)
        found.pop("p3_g1", None)
        return found

    patch.setattr(RlController, "rows", less)


def a_call_is_sent_again(patch: Patch) -> None:
    deliver, sent = Network._deliver, list[str]()

    async def twice(self: Network, caller: str, name: str, *request: Any) -> Any:
        if name == MODEL and not sent:
            sent.append(caller)
            await deliver(self, caller, name, *request)
        return await deliver(self, caller, name, *request)

    patch.setattr(Network, "_deliver", twice)


def the_loader_is_one_off(patch: Patch) -> None:
    load = ListLoader.load_state_dict

    def further(self: ListLoader, state: Mapping[str, Any]) -> None:
        load(self, {**state, "next": (state["next"] + 1) % state["length"]})

    patch.setattr(ListLoader, "load_state_dict", further)


def a_logprob_changes(patch: Patch) -> None:
    load = DataPlanePart._load

    async def changed(self: DataPlanePart, restore: Any) -> None:
        await load(self, restore)
        for name, row in (await self.plane.get_rows(TRAIN, await self.plane.keys(TRAIN))).items():
            row["logprobs"][-1] -= 1e-6
            await self.plane.put_rows(TRAIN, {name: row}, {})

    patch.setattr(DataPlanePart, "_load", changed)


def a_session_begins_anew(patch: Patch) -> None:
    patch.setattr(Dice, "import_session", lambda *_: None)


def a_rollout_starts_over(patch: Patch) -> None:
    """All rows are still correct, but the turns played before the snapshot are wasted."""
    patch.setattr(GymPart, "read", lambda _: GymPart())


def a_prompt_is_forgotten(patch: Patch) -> None:
    records = RolloutLedger.records
    patch.setattr(RolloutLedger, "records", lambda self: records(self)[:-1])


FAULTS = {
    a_row_is_dropped: "rollout p3_g1 is lost",
    a_call_is_sent_again: "that turn was finished",
    the_loader_is_one_off: "is of prompt",
    a_logprob_changes: "['logprobs']",
    a_session_begins_anew: "the model was not asked",
    a_rollout_starts_over: "that turn was finished",
    a_prompt_is_forgotten: "is in 0 places",
}


# The newest snapshot differs at each of these turns. Only some contain a training row.
CRASHES = (11, 14, 17, 20)


@pytest.mark.tries("difference planted")
@pytest.mark.sampled(2)
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.__name__)
def test_a_planted_fault_is_detected(
    fault: Callable[[Patch], None], monkeypatch: Patch, tried: Callable[[], None]
) -> None:
    check(run(PLANS["ahead"]))  # The comparison passes before the fault is planted.
    fault(monkeypatch)
    problems = list(map(problem_after, CRASHES))
    assert any(FAULTS[fault] in problem for problem in problems), problems
    tried()


def problem_after(turns: int) -> str:
    try:
        check(run(PLANS["ahead"], [Crash(turns=turns)]))
    except AssertionError as problem:
        return str(problem)
    return ""
