"""An inconsistent part of a Gym server is neither saved nor staged (F3, H10)."""

from __future__ import annotations

import asyncio
import hashlib
import json

import pytest
from attrs import evolve

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.deltas import TrackedDict
from quiesce.servers.hold.part import trusted_json_line
from quiesce.servers.policy import ledger as ledgers
from quiesce.servers.policy.ledger import CallLedger, LedgerCall
from tests.gym_world import TIMED, GymHarness, code, drain, fence, lines, send, stage
from tests.unit.quiesce.servers.agent.support import saved_at_call_2


def test_a_turn_whose_call_is_still_in_flight_is_not_saved():
    """The agent's index names the call, but the ledger has no reply, so the rollout starts over."""
    line = wire.Continuation(1, "p7_g2", 0, "p7_g2", "call-1", {})
    ledger = CallLedger(
        wire.RunId(1, 0), 0, {1: LedgerCall("digest", "p7_g2/call-1", waiting_for="row")}
    )
    known, index = TrackedDict(), TrackedDict()
    known.put("p7_g2", ledger)
    index.put("p7_g2", line)
    part = ledgers.LedgerPart(known, index)
    part.refresh_changed()
    export = part.export()
    assert export.report.restarts == (wire.Restart("p7_g2", wire.LINEAGE_LOST),)
    assert not export.records["ledger"].versions.entries


@pytest.mark.parametrize("text", ["plain", "Grüße 你好 \u2028 \x7f", "\udcff half of a pair"])
def test_any_text_is_encoded_as_one_line_and_round_trips(text):
    line = trusted_json_line({"body": text, "revision": None})
    assert line.count(b"\n") == 1
    assert line.endswith(b"}\n")
    assert json.loads(line) == {"body": text, "revision": None}


CONTRADICTIONS = {
    "agent": ("continuations.jsonl", {"resource_state_revisions": {"tools": 9}}),
    "policy": ("rows.jsonl", {"rows": ["p7_g2/call-9"]}),
}


@pytest.mark.parametrize("kind", CONTRADICTIONS)
def test_parts_that_contradict_themselves_are_refused(tmp_path, kind):
    """Each file is intact and has the right digest, but the files disagree with each other."""
    name, change = CONTRADICTIONS[kind]
    _refused(tmp_path, kind, name, lambda records: [record | change for record in records])


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        ("agent", "journals.jsonl"),
        ("agent", "continuations.jsonl"),
        ("policy", "ledger.jsonl"),
        ("resource", "sessions.jsonl"),
    ],
)
def test_a_duplicate_record_is_refused(tmp_path, kind, name):
    """There is no way to tell which of the two is valid."""
    _refused(tmp_path, kind, name, lambda records: records * 2)


def _refused(tmp_path, kind, name, change):
    async def main():
        _, snapshot, saved = await saved_at_call_2(GymHarness(tmp_path), fence(1))
        files = tuple(
            _rewritten(tmp_path / snapshot, entry, change) if entry.path.endswith(name) else entry
            for entry in saved[kind].files
        )
        assert files != saved[kind].files
        world, by = GymHarness(tmp_path), fence(1, 2)
        await world.ask(kind, "fence", wire.FenceOff(fence=by, lease_s=60, **TIMED))
        await world.ask(kind, "drain", drain(by))
        answer = await send(world.clients[kind], "restore", stage(by, snapshot, files))
        assert code(answer) == (409, wire.BAD_STATE)
        assert world.servers[kind].gate.phase == "fenced"

    asyncio.run(main())


def _rewritten(snapshot, entry, change):
    path = snapshot / entry.path
    data = "".join(f"{json.dumps(record)}\n" for record in change(list(lines(path)))).encode()
    path.write_bytes(data)
    return evolve(entry, size_bytes=len(data), sha256=hashlib.sha256(data).hexdigest())
