"""The Gym participant: hooks, reported facts, lost holds and several actors."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from quiesce.checks.virtual_time import VirtualTimeLoop
from quiesce.fsm.ports.outcome import NotReleased, Refused, SnapshotRejected
from quiesce.fsm.ports.store import Fence, FileEntry
from quiesce.fsm.tables import hold
from quiesce.participants.gym.participant import Gym
from quiesce.participants.gym.protocol import merge, wire
from tests.gym_support import (
    FENCE,
    FOLDER,
    SNAPSHOT,
    Draft,
    Operation,
    Snapshot,
    actor_of,
    attempt_of,
    continuation,
    entry,
    five_servers,
    restore_of,
)
from tests.scripted_gym import TOKEN, Fault, ScriptedGym

A0_FILE, TOOLS_FILE = "gym/agent/a0/continuations.jsonl", "gym/resource/tools/sessions.jsonl"


@pytest.fixture
def anyio_backend() -> Any:
    """Use virtual time: no test really waits, and deadlines pass only when all tasks are idle."""
    return "asyncio", {"loop_factory": VirtualTimeLoop}


def phases(gym: ScriptedGym) -> set[str]:
    return {server.phase for server in gym}


def with_state(gym: ScriptedGym) -> ScriptedGym:
    gym["a0"].part.report = wire.Report(
        "",
        continuations=(continuation("p7_g2", tools=3), continuation("p8_g0", None)),
        finished=(wire.ResultRef("p9_g1", 0, "digest"),),
        restarts=(wire.Restart("p1_g1", "straggler"),),
    )
    gym["p0"].part.report = wire.Report(
        "", rows={"p7_g2": ("p7_g2/call-1", "p7_g2/call-2"), "p1_g1": ("p1_g1/call-1",)}
    )
    gym["tools"].part.report = wire.Report("", revisions={"p7_g2": 3})
    return gym


async def saved_until_commit(gym: ScriptedGym, draft: Draft) -> tuple[Gym, Any, Any]:
    participant, attempt = Gym([actor_of(gym)]), attempt_of(Operation(), draft)
    await participant.prepare(attempt)
    await participant.drain(attempt)
    return participant, attempt, await participant.commit(attempt)


async def test_the_topology_omits_runtime_state() -> None:
    gym = five_servers()
    before = await Gym([actor_of(gym)]).describe()
    gym["a0"].capabilities = {"phase": "held", "instance": "two", "live_runs": 9}
    assert await Gym([actor_of(gym)]).describe() == before
    assert list(before) == ["a0", "a1", "p0", "p1", "tools"]
    assert before["tools"] == {
        "kind": "resource",
        "mode": "export",
        "isolation": "per_session",
    }


async def test_describe_uses_the_cached_topology_during_a_pause() -> None:
    gym = five_servers()
    participant, attempt = Gym([actor_of(gym)]), attempt_of(Operation())
    before = await participant.describe()
    await participant.prepare(attempt)
    gym.log.clear()
    assert await participant.describe() == before
    assert gym.log == []
    await participant.resume(attempt)
    await participant.describe()
    assert len(gym.order(["capabilities"])) == len(gym.by_name)


async def test_a_save_registers_its_files_and_reports_its_contents() -> None:
    draft, gym = Draft(), with_state(five_servers())
    gym["a0"].part.records = {"continuations": [{}]}
    gym["tools"].part.records = {"sessions": [{}]}
    participant, attempt, facts = await saved_until_commit(gym, draft)
    assert [file.path for file in draft.files] == [A0_FILE, TOOLS_FILE]
    assert facts == {
        "continuations": 2,
        "finished": 1,
        "sessions": 1,
        "restarts": {"p1_g1": "straggler"},
        "servers": ["a0", "a1", "p0", "p1", "tools"],
        "_rows": {"p7_g2": ("p7_g2/call-1", "p7_g2/call-2")},
        "_runs": {"p1_g1": None, **dict.fromkeys(["p7_g2", "p8_g0", "p9_g1"], ("a0", 0))},
        "_losses": False,
    }
    assert gym["a0"].received[-1].folder == FOLDER
    await participant.renew(attempt)
    await participant.resume(attempt)
    assert phases(gym) == {hold.OPEN}


async def test_an_invalid_file_list_from_a_server_is_refused_as_a_bad_answer() -> None:
    """The error must not count as a bug in the trainer, which would end the trainer's process."""

    class Odd(Draft):
        def note(self, files: tuple[FileEntry, ...]) -> None:
            raise ValueError("two different files are entered as 'x'")

    with pytest.raises(Refused, match="two different files") as caught:
        await saved_until_commit(five_servers(), Odd())
    assert caught.value.code == wire.BAD_ANSWER


async def test_a_message_carries_the_fence_lease_and_timeout_of_the_attempt() -> None:
    gym = five_servers()
    await Gym([actor_of(gym)]).prepare(attempt_of(Operation(left_s=100.0, lease_s=42.0)))
    message = gym["p0"].received[-1]
    assert (message.fence, message.lease_s) == (FENCE, 42.0)
    # The timeout is a little shorter than the step's, so that the response arrives in time.
    assert message.timeout_s == pytest.approx(99.0, abs=0.5)


async def test_a_hold_is_lost_if_the_server_changes_after_its_commit() -> None:
    gym = with_state(five_servers())
    participant, attempt, _ = await saved_until_commit(gym, Draft())
    gym["tools"].gate.touch()
    with pytest.raises(Refused, match="tools has changed") as caught:
        await participant.renew(attempt)
    assert caught.value.code == "hold_lost"


async def test_a_hold_is_lost_when_its_lease_expires() -> None:
    gym = five_servers()
    participant, attempt, _ = await saved_until_commit(gym, Draft())
    gym["a1"].lapse()
    with pytest.raises(Refused, match="a1") as caught:
        await participant.renew(attempt)
    assert caught.value.code == wire.LEASE_EXPIRED


async def test_a_restarted_server_has_lost_its_hold() -> None:
    gym = five_servers()
    participant, attempt, _ = await saved_until_commit(gym, Draft())
    gym["a1"].restart()
    with pytest.raises(Refused, match=r"a1.*restarted"):
        await participant.renew(attempt)


@pytest.mark.parametrize(
    ("report", "words"),
    [
        (wire.Report(hold.COMMITTED, Fence("root", 3, 8)), "a1 is paused for another"),
        (wire.Report(hold.OPEN, FENCE), "a1 is in phase open, not committed"),
        (wire.Report(hold.COMMITTED, FENCE, moved=True), "a1 has changed"),
    ],
)
def test_an_invalid_hold_is_reported_with_its_server_and_reason(
    report: wire.Report, words: str
) -> None:
    (problem,) = merge.hold_problems({"a1": report}, FENCE, frozenset({hold.COMMITTED}))
    assert words in problem


async def test_an_abort_reports_the_unreleased_servers_of_every_actor() -> None:
    gyms = [ScriptedGym(("policy", f"p{i}"), ("agent", f"a{i}")) for i in range(2)]
    participant = Gym([actor_of(gym) for gym in gyms])
    attempt = attempt_of(Operation())
    await participant.prepare(attempt)
    gyms[0]["a0"].alive = False
    gyms[1]["p1"].faults.append(Fault("resume", "refuse"))
    with pytest.raises(NotReleased) as caught:
        await participant.resume(attempt)
    assert caught.value.names == {"a0", "p1"}
    assert gyms[1]["a1"].phase == hold.OPEN
    gyms[0]["a0"].restart()
    await participant.resume(attempt)
    assert phases(gyms[0]) | phases(gyms[1]) == {hold.OPEN}


async def test_a_server_shared_by_two_actors_is_refused() -> None:
    gym = five_servers()
    with pytest.raises(Refused, match="service 'a0'"):
        await Gym([actor_of(gym), actor_of(gym)]).describe()


def test_at_least_one_actor_is_required() -> None:
    with pytest.raises(ValueError, match="at least one"):
        Gym([])


# -- restore -----------------------------------------------------------------------------------


async def test_a_restore_stages_then_discards_then_activates() -> None:
    gym = with_state(five_servers())
    operation = Operation()
    snapshot = Snapshot(
        (entry(A0_FILE), entry(TOOLS_FILE)), {"gym": {"restarts": {"p2_g0": "uncertain"}}}
    )
    participant, restore = Gym([actor_of(gym)]), restore_of(operation, snapshot)
    await participant.fence(restore)
    facts = await participant.restore(restore)
    assert facts == {
        "continuations": 2,
        "finished": 1,
        "restarts": 2,
        "servers": ["a0", "a1", "p0", "p1", "tools"],
        "_continuations": {
            "p7_g2": {
                "attempt_index": 0,
                "server": "a0",
                "capture_key": "p7_g2",
                "last_call": "call-2",
            },
            "p8_g0": {
                "attempt_index": 0,
                "server": "a0",
                "capture_key": "p8_g0",
                "last_call": None,
            },
        },
        "_finished": {"p9_g1": {"attempt_index": 0, "server": "a0", "result_digest": "digest"}},
        "_rows": {"p7_g2": ("p7_g2/call-1", "p7_g2/call-2")},
        "_restarts": {"p1_g1": "straggler", "p2_g0": "uncertain"},
    }
    await participant.renew(restore)

    operation.facts |= {"gym": facts, "controller": {"discard": ["p8_g0"]}}
    await participant.reconcile(restore)
    for server in gym:
        assert server.received[-1].rollouts == ("p1_g1", "p2_g0", "p8_g0")
    assert {server.activations for server in gym} == {0}

    await participant.resume(restore)
    assert {server.activations for server in gym} == {1}
    assert phases(gym) == {hold.OPEN}


async def test_no_discard_is_sent_when_there_is_nothing_to_discard() -> None:
    gym = five_servers()
    participant, restore = Gym([actor_of(gym)]), restore_of(Operation(), Snapshot())
    await participant.fence(restore)
    await participant.restore(restore)
    await participant.reconcile(restore)
    assert gym.order(["discard"]) == []


async def test_a_part_that_no_server_owns_is_refused() -> None:
    gym = five_servers()
    snapshot = Snapshot((entry(A0_FILE), entry("gym/agent/gone/continuations.jsonl")))
    participant, restore = Gym([actor_of(gym)]), restore_of(Operation(), snapshot)
    await participant.fence(restore)
    with pytest.raises(SnapshotRejected, match="gym/agent/gone/"):
        await participant.restore(restore)
    await participant.rollback(restore)
    assert phases(gym) == {hold.OPEN}
    assert {server.activations for server in gym} == {0}


async def test_a_part_that_a_server_cannot_use_rejects_the_snapshot() -> None:
    gym = five_servers()
    gym["a0"].faults.append(Fault("restore", "refuse", code=wire.BAD_STATE))
    participant, restore = Gym([actor_of(gym)]), restore_of(Operation(), Snapshot())
    await participant.fence(restore)
    with pytest.raises(SnapshotRejected, match=rf"{SNAPSHOT}.*a0"):
        await participant.restore(restore)


async def test_a_start_from_nothing_closes_older_runs_and_leaves_servers_open() -> None:
    gym = five_servers()
    participant, restore = Gym([actor_of(gym)]), restore_of(Operation())
    await participant.fence(restore)
    assert await participant.restore(restore) == {}
    await participant.reconcile(restore)
    await participant.resume(restore)
    assert {server.activations for server in gym} == {1}
    assert phases(gym) == {hold.OPEN}


async def test_a_restore_waits_for_a_call_that_outlasts_a_lease() -> None:
    gym, operation = five_servers(), Operation(left_s=300.0)
    tools = gym["tools"]
    tools.part.moving, tools.part.shared = ("p7_g2",), True
    asyncio.get_running_loop().call_later(3 * operation.lease_s, tools.parks)
    await Gym([actor_of(gym)]).fence(restore_of(operation, Snapshot()))
    assert phases(gym) == {hold.FENCED}


async def test_a_restore_whose_lease_expired_does_not_count_as_activated() -> None:
    gym = five_servers()
    participant, restore = Gym([actor_of(gym)]), restore_of(Operation(), Snapshot())
    await participant.fence(restore)
    await participant.restore(restore)
    gym["a0"].faults.append(Fault("resume", "lapse"))
    with pytest.raises(NotReleased) as caught:
        await participant.resume(restore)
    assert caught.value.names == {"a0"}


# -- Ray handles -------------------------------------------------------------------------------


async def test_the_status_lists_the_rollouts_that_a_save_waits_for() -> None:
    gym, operation = five_servers(), Operation()
    gym["a0"].part.moving = ("p7_g2",)
    participant, attempt = Gym([actor_of(gym)]), attempt_of(operation)
    await participant.prepare(attempt)
    await participant.renew(attempt)
    assert operation.waited_for == ["a0: p7_g2"]


async def test_the_status_names_a_server_that_is_slow_to_respond() -> None:
    gym, operation = five_servers(), Operation(left_s=60)
    gym["a1"].faults.append(Fault("prepare", "late"))
    preparing = asyncio.create_task(Gym([actor_of(gym)]).prepare(attempt_of(operation)))
    await asyncio.sleep(6)
    assert operation.waited_for == ["a1"]
    gym["a1"].go_on.set()
    await preparing


def test_the_repr_of_an_actor_omits_the_token() -> None:
    assert TOKEN not in repr(actor_of(five_servers()))
