"""How `show` and `verify` read Gym's folder of a real snapshot, without any server."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from attrs import evolve, field, frozen

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import FileEntry, SavedPart
from quiesce.participants.gym.participant import Gym
from quiesce.participants.gym.protocol import merge, wire
from quiesce.storage.folder.reader import open_snapshot, read_manifest
from tests.gym_support import continuation, entry
from tests.released import JSONL_ROOT

(SNAPSHOT,) = JSONL_ROOT.glob("snapshot_*")
P7 = continuation("p7_g2", "call-2", tools=3)
SESSIONS = "resource/tools/sessions"


def real() -> SavedPart:
    return open_snapshot(read_manifest(SNAPSHOT), SNAPSHOT.parent).part("gym")


@frozen
class Part:
    """The real snapshot's Gym part, with the records in `changed` replaced."""

    changed: dict[str, list[Any]] = field(factory=dict)
    more: tuple[FileEntry, ...] = ()

    def files(self) -> tuple[FileEntry, ...]:
        return (*real().files(), *self.more)

    def records(self, name: str) -> Iterator[Any]:
        yield from self.changed[name] if name in self.changed else real().records(name)


def inspected(*more: FileEntry, **changed: list[Any]) -> Any:
    return Gym.inspect(Part(changed, more))  # type: ignore[arg-type]


def test_inspect_reports_the_position_of_each_rollout() -> None:
    found = inspected()
    assert found["rollouts"]["p1_g0"] == {
        "server": "agent.0",
        "run": 0,
        "last_call": "call-1",
        "rows": 1,
    }
    assert found["rollouts"]["p2_g0"]["last_call"] is None
    assert (found["finished"], found["sessions"]) == ({}, 2)
    assert found["_needs"] == {
        "capture row": {"p1_g0/call-1": "p1_g0", "p1_g1/call-1": "p1_g1"},
    }


@pytest.mark.parametrize(
    ("name", "change", "words"),
    [
        (SESSIONS, lambda record: {"revision": str(record["revision"])}, "expected int, got '1'"),
        ("policy/policy/rows", lambda _: {"rows": []}, "rows.jsonl and ledger.jsonl"),
        (
            "agent/agent.0/continuations",
            lambda _: {"attempt_index": 4},
            "does not match its journal",
        ),
    ],
)
def test_inspect_rejects_records_that_their_server_would_reject(
    name: str, change: Callable[[Any], Any], words: str
) -> None:
    place = name.rpartition("/")[0]
    with pytest.raises(SnapshotRejected, match=f"gym/{place}: .*{words}"):
        inspected(**{name: [record | change(record) for record in real().records(name)]})


def test_inspect_ignores_the_parts_of_third_party_servers() -> None:
    assert inspected(entry("gym/resource/numbers/number.jsonl")) == inspected()


# -- what belongs together -----------------------------------------------------------------------


def reports(line: wire.Continuation, *rows: str, **revisions: int) -> dict[str, wire.Report]:
    return {
        "agent": wire.Report("", continuations=(line,)),
        "policy": wire.Report("", rows={line.rollout_id: rows}),
        **{
            f"tools/{name}": wire.Report("", revisions={line.rollout_id: revision})
            for name, revision in revisions.items()
        },
    }


def test_rows_of_an_earlier_run_belong_to_the_same_history() -> None:
    later = evolve(
        P7, attempt_index=1, capture_key="p7_g2-a1", last_committed_model_call_id="call-3"
    )
    whole = reports(later, "p7_g2/call-1", "p7_g2/call-2", "p7_g2-a1/call-3")
    assert merge.lost_calls(whole, {}) == {}
    lost = reports(later, "p7_g2/call-1", "p7_g2/call-2")
    said = {"p7_g2": "was saved after call-3, which no policy server has"}
    assert merge.lost_calls(lost, {}) == said
    assert merge.lost_calls(lost, {"p7_g2": "uncertain"}) == {}


def test_a_session_is_found_on_whichever_replica_has_it() -> None:
    assert merge.revision_mismatches(reports(P7, b=3), {}) == {}
    said = {"p7_g2": "needs revision 3 of its session in 'tools', but the saved revision is 5"}
    assert merge.revision_mismatches(reports(P7, b=4), {}) == {}
    assert merge.revision_mismatches(reports(P7, b=5), {}) == said


def test_the_participant_can_be_imported_without_the_server_extra() -> None:
    """The base installation has none of the packages that the extra `server` brings."""
    absent = "import sys; sys.modules |= dict.fromkeys(('httptools', 'starlette', 'uvicorn'))"
    program = f"{absent}; import quiesce.participants.gym.participant"
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
