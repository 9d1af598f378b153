"""GymCoordinator against scripted servers: order, deadlines, and releases despite failures."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from attrs import evolve

from quiesce.checks.virtual_time import VirtualTimeLoop
from quiesce.fsm.ports.outcome import NotReleased, Refused, Unavailable
from quiesce.fsm.ports.store import Fence
from quiesce.fsm.tables import hold
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.protocol import merge, wire
from tests.gym_support import (
    FENCE,
    SNAPSHOT,
    actor_of,
    commit,
    continuation,
    control,
    drain,
    entry,
    five_servers,
    prepare,
    release,
    until,
)
from tests.scripted_gym import Fault, ScriptedGym

KINDS = {"p0": "policy", "p1": "policy", "a0": "agent", "a1": "agent", "tools": "resource"}
SECOND = Fence("root", 3, 8)


@pytest.fixture
def anyio_backend() -> Any:
    """Use virtual time, so that no test sleeps and deadlines pass only when all tasks are idle."""
    return "asyncio", {"loop_factory": VirtualTimeLoop}


def kinds_of(log: list[tuple[str, str]]) -> list[str]:
    """Return the distinct server kinds in the order in which they were first called."""
    return list(dict.fromkeys(KINDS[name] for name, _ in log))


def phases(gym: ScriptedGym) -> dict[str, str]:
    return {name: server.phase for name, server in gym.by_name.items()}


async def held(gym: ScriptedGym):  # type: ignore[no-untyped-def]
    actor = actor_of(gym)
    await actor.prepare_checkpoint(prepare())
    await actor.drain(drain())
    return actor


# -- capabilities ------------------------------------------------------------------------------


async def test_discovery_returns_the_capabilities_of_every_server() -> None:
    found = await actor_of(five_servers()).discover_checkpoint_capabilities(5.0)
    assert {name: capabilities.kind for name, capabilities in found.items()} == KINDS


@pytest.mark.parametrize(
    ("said", "words"),
    [
        ({"schema_version": 2}, "speaks version 2 of the protocol"),
        ({"num_workers": 4}, "has 4 workers"),
        ({"name": "a1"}, "says that it is agent server 'a1': correct the list"),
        ({"kind": "policy"}, "says that it is policy server 'a0'"),
    ],
)
async def test_a_server_that_cannot_be_saved_is_reported_with_the_reason(
    said: dict[str, object], words: str
) -> None:
    gym = five_servers()
    gym["a0"].capabilities = said
    with pytest.raises(Refused, match=words) as caught:
        await actor_of(gym).discover_checkpoint_capabilities(5.0)
    assert caught.value.code == "not_checkpointable"
    assert "'a0' (http://a0)" in caught.value.detail


async def test_an_agent_that_calls_both_a_service_and_its_replica_is_refused() -> None:
    gym = five_servers()
    gym["a0"].capabilities = {"calls": ("tools", "tools/1")}
    with pytest.raises(Refused, match=r"a0 calls .* 'tools' and 'tools/"):
        await actor_of(gym).discover_checkpoint_capabilities(5.0)


async def test_all_problems_are_reported_together() -> None:
    gym = ScriptedGym(("agent", "a0"))
    gym["a0"].capabilities = {"num_workers": 2, "schema_version": 3}
    with pytest.raises(Refused) as caught:
        await actor_of(gym).discover_checkpoint_capabilities(5.0)
    for words in ("2 workers", "version 3", "no policy server"):
        assert words in caught.value.detail


async def test_the_capabilities_of_a_held_server_are_cached() -> None:
    """A server that restarted between discovery and the hold may differ, so it is queried
    again (A13).
    """

    async def asked(actor: GymCoordinator, gym: ScriptedGym, held: Fence | None) -> set[str]:
        gym.log.clear()
        found = await actor.discover_checkpoint_capabilities(5.0, held)
        assert {name: capabilities.kind for name, capabilities in found.items()} == KINDS
        return {name for name, _ in gym.log}

    gym = five_servers()
    actor = actor_of(gym)
    assert await asked(actor, gym, None) == KINDS.keys()
    gym["a0"].restart()
    await actor.prepare_checkpoint(prepare())
    assert await asked(actor, gym, FENCE) == {"a0"}
    assert await asked(actor, gym, FENCE) == set()
    assert await asked(actor, gym, SECOND) == KINDS.keys()
    assert await asked(actor, gym, None) == KINDS.keys()
    await actor.resume_checkpoint(release())
    assert await asked(actor, gym, FENCE) == KINDS.keys()


async def test_until_up_waits_for_servers_that_are_still_starting() -> None:
    gym = five_servers()
    actor = actor_of(gym)
    gym["a0"].alive = False
    with pytest.raises(Unavailable, match="'a0'"):
        await actor.until_up(0.0)
    waiting = asyncio.create_task(actor.until_up(30.0))
    await asyncio.sleep(0)
    gym["a0"].restart()
    await waiting


# -- save --------------------------------------------------------------------------------------


async def test_prepare_goes_policy_agent_resource_and_resources_drain_last() -> None:
    gym = five_servers()
    await held(gym)
    assert kinds_of(gym.order(["prepare"])) == ["policy", "agent", "resource"]
    drained = [KINDS[name] for name, _ in gym.order(["drain"])]
    assert drained[-1] == "resource"
    assert drained.count("resource") == 1
    assert set(phases(gym).values()) == {hold.HELD}


async def test_resources_freeze_only_after_the_agents_are_quiet() -> None:
    gym = five_servers()
    gym["a1"].part.moving = ("p7_g2",)
    actor = actor_of(gym)
    await actor.prepare_checkpoint(prepare())
    with pytest.raises(Refused):
        await actor.drain(drain(0.05))
    assert gym["tools"].phase == hold.CLOSING
    assert ("tools", "drain") not in gym.log


async def test_not_parked_names_servers_and_rollouts() -> None:
    gym = five_servers()
    gym["a0"].part.moving = ("p7_g2", "p8_g0")
    gym["a1"].part.moving = ("p9_g1",)
    actor = actor_of(gym)
    await actor.prepare_checkpoint(prepare())
    with pytest.raises(Refused) as caught:
        await actor.drain(drain(0.05))
    assert caught.value.code == "not_parked"
    assert "a0 waits for 2: p7_g2, p8_g0" in caught.value.detail
    assert "a1 waits for 1: p9_g1" in caught.value.detail


def test_not_parked_lists_at_most_a_hundred_rollouts() -> None:
    names = tuple(f"r{number:04}" for number in range(250))
    report = wire.Report(hold.CLOSING, quiet=False, blockers=names, blocker_count=250)
    text = merge.blockers({"a0": report})
    assert "a0 waits for 250" in text
    assert text.count("r0") == 100


async def test_a_straggler_that_parks_in_time_is_waited_for() -> None:
    gym = five_servers()
    gym["a0"].part.moving = ("p7_g2",)
    actor = actor_of(gym)
    await actor.prepare_checkpoint(prepare())
    draining = asyncio.create_task(actor.drain(drain()))
    await until(lambda: ("a0", "drain") in gym.log)
    gym["a0"].parks()
    await draining
    assert set(phases(gym).values()) == {hold.HELD}


async def test_commit_passes_the_agents_continuations_to_the_policy_servers() -> None:
    first, second = continuation("p7_g2", tools=3), continuation("p8_g0", None)
    gym = five_servers()
    gym["a0"].part.report = wire.Report("", continuations=(first,))
    gym["a1"].part.report = wire.Report("", continuations=(second,))
    gym["tools"].part.report = wire.Report("", revisions={"p7_g2": 3})
    actor = await held(gym)
    await actor.commit_checkpoint(commit())
    assert kinds_of(gym.order(["commit"])) == ["agent", "resource", "policy"]
    for name in ("p0", "p1"):
        assert gym[name].received[-1].continuations == (first, second)
    assert gym["tools"].received[-1].continuations == ()


@pytest.mark.parametrize("saved", [{"p7_g2": 2}, {}], ids=["another revision", "no session"])
async def test_a_mismatched_session_marks_its_rollout_for_recovery(
    saved: dict[str, int],
) -> None:
    """This happens, for example, when the rollout's tool server has restarted (S13)."""
    gym = five_servers()
    gym["a0"].part.report = wire.Report(
        "", continuations=(continuation("p7_g2", tools=3), continuation("p8_g0", tools=1))
    )
    gym["tools"].part.report = wire.Report("", revisions=saved | {"p8_g0": 1})
    gym["p0"].part.report = wire.Report("", rows={"p7_g2": ("p7_g2/call-2",)})
    actor = await held(gym)
    facts = merge.commit_facts(await actor.commit_checkpoint(commit()))
    assert (facts["recover"], facts["restarts"]) == (["p7_g2"], {})
    assert (facts["continuations"], list(facts["_rows"])) == (2, ["p7_g2"])


async def test_a_last_call_that_no_policy_server_has_marks_its_rollout_for_recovery() -> None:
    """A restore would otherwise refuse the entire snapshot (R2)."""
    gym = five_servers()
    gym["a0"].part.report = wire.Report(
        "", continuations=(continuation("p7_g2"), continuation("p8_g0"))
    )
    gym["p0"].part.records = {"ledger": [{}]}
    gym["p0"].part.report = wire.Report(
        "", rows={"p7_g2": ("p7_g2/call-1",), "p8_g0": ("p8_g0/call-1", "p8_g0/call-2")}
    )
    actor = await held(gym)
    reports = await actor.commit_checkpoint(commit())
    facts = merge.commit_facts(reports)
    assert (facts["recover"], facts["restarts"]) == (["p7_g2"], {})
    merge.restore_facts(reports, merge.SavedFacts(recover=facts["recover"], ledgers=True))


async def test_a_rollout_that_starts_over_needs_no_revision() -> None:
    gym = five_servers()
    gym["a0"].part.report = wire.Report("", continuations=(continuation("p7_g2", tools=3),))
    gym["tools"].part.report = wire.Report("", restarts=(wire.Restart("p7_g2", "restart_only"),))
    actor = await held(gym)
    reports = await actor.commit_checkpoint(commit())
    assert merge.restarts(reports) == {"p7_g2": "restart_only"}


async def test_a_rollout_claimed_by_two_agents_starts_over() -> None:
    gym = five_servers()
    for name in ("a0", "a1"):
        gym[name].part.report = wire.Report("", continuations=(continuation("p7_g2"),))
    actor = await held(gym)
    reports = await actor.commit_checkpoint(commit())
    assert gym["p0"].received[-1].continuations == ()
    facts = merge.commit_facts(reports)
    assert facts["restarts"] == {"p7_g2": wire.TWO_OWNERS}
    assert facts["continuations"] == 0


async def test_a_history_that_one_policy_server_has_is_not_lost() -> None:
    lost = (wire.Restart("p7_g2", wire.LINEAGE_LOST), wire.Restart("p8_g0", wire.LINEAGE_LOST))
    gym = five_servers()
    gym["a0"].part.report = wire.Report(
        "", continuations=(continuation("p7_g2"), continuation("p8_g0"))
    )
    gym["p0"].part.report = wire.Report(
        "", rows={"p7_g2": ("p7_g2/call-1", "p7_g2/call-2")}, restarts=lost[1:]
    )
    gym["p1"].part.report = wire.Report("", restarts=lost)
    actor = await held(gym)
    facts = merge.commit_facts(await actor.commit_checkpoint(commit()))
    assert facts["recover"] == ["p8_g0"]
    assert list(facts["_rows"]) == ["p7_g2"]


async def test_renew_goes_only_to_the_servers_that_confirmed_prepare() -> None:
    gym = five_servers()
    gym["a0"].faults.append(Fault("prepare", "refuse"))
    actor = actor_of(gym)
    with pytest.raises(Refused):
        await actor.prepare_checkpoint(prepare())
    renewed = await actor.renew(wire.Renew(**control(), lease_s=60.0))
    assert {"p0", "p1"} <= renewed.keys()
    assert not {"a0", "tools"} & renewed.keys()


# -- release -----------------------------------------------------------------------------------


async def test_servers_are_reopened_before_the_servers_that_call_them() -> None:
    gym = five_servers()
    actor = await held(gym)
    await actor.abort_checkpoint(release())
    assert kinds_of(gym.order(["resume"])) == ["resource", "policy", "agent"]
    assert set(phases(gym).values()) == {hold.OPEN}


async def test_a_server_whose_prepare_response_was_lost_is_released_too() -> None:
    """A server is marked for release before its prepare is sent. Servers later in the order were
    never marked, so they get no release (S6).
    """
    gym = five_servers()
    gym["a0"].faults.append(Fault("prepare", "lose", times=3))
    actor = actor_of(gym)
    with pytest.raises(Unavailable):
        await actor.prepare_checkpoint(prepare())
    assert gym["a0"].phase == hold.CLOSING
    await actor.abort_checkpoint(release())
    assert set(phases(gym).values()) == {hold.OPEN}
    assert ("tools", "resume") not in gym.log


async def test_a_prepare_that_comes_after_its_abort_closes_nothing() -> None:
    gym = ScriptedGym(("policy", "p0"), ("agent", "a0"))
    gym["a0"].faults.append(Fault("prepare", "late"))
    actor = actor_of(gym)
    with pytest.raises(Unavailable, match="a0"):
        await actor.prepare_checkpoint(prepare(0.05))
    await actor.abort_checkpoint(release())
    gym["a0"].go_on.set()
    with pytest.raises(Refused) as caught:
        await actor_of(gym).prepare_checkpoint(prepare())
    assert caught.value.code == wire.STALE_FENCE
    assert gym["a0"].phase == hold.OPEN


async def test_a_release_continues_past_failures_and_reports_the_failed_servers() -> None:
    gym = five_servers()
    actor = await held(gym)
    gym["tools"].alive = False
    gym["p1"].faults.append(Fault("resume", "refuse", code="busy"))
    with pytest.raises(NotReleased) as caught:
        await actor.resume_checkpoint(release())
    assert caught.value.names == {"tools", "p1"}
    assert "could not be reached" in caught.value.detail
    assert phases(gym) | {"tools": "", "p1": ""} == dict.fromkeys(phases(gym), hold.OPEN) | {
        "tools": "",
        "p1": "",
    }


async def test_a_repeated_release_goes_only_to_the_unconfirmed_servers() -> None:
    gym = five_servers()
    actor = await held(gym)
    gym["p1"].faults.append(Fault("resume", "refuse"))
    with pytest.raises(NotReleased):
        await actor.resume_checkpoint(release())
    gym.log.clear()
    await actor.resume_checkpoint(release())
    assert gym.log == [("p1", "resume")]


async def test_an_unresponsive_kind_of_server_leaves_time_to_release_the_others() -> None:
    gym = five_servers()
    actor = await held(gym)
    gym["tools"].faults.append(Fault("resume", "late"))
    with pytest.raises(NotReleased) as caught:
        await actor.resume_checkpoint(release(0.3))
    assert caught.value.names == {"tools"}
    assert gym["a0"].phase == hold.OPEN


async def test_a_restarted_coordinator_releases_every_server() -> None:
    gym = five_servers()
    await held(gym)
    await actor_of(gym).abort_checkpoint(release())
    assert set(phases(gym).values()) == {hold.OPEN}


async def test_an_expired_hold_is_released_for_a_save_but_not_activated_for_a_restore() -> None:
    gym = five_servers()
    actor = await held(gym)
    gym["a0"].lapse()
    await actor.resume_checkpoint(release())

    await actor.fence(wire.FenceOff(**control(fence=SECOND), lease_s=60.0))
    await actor.restore_checkpoint(_stage())
    gym["a0"].lapse()
    with pytest.raises(NotReleased) as caught:
        await actor.resume_checkpoint(evolve(release(fence=SECOND), activate=True))
    assert caught.value.names == {"a0"}
    assert gym["a1"].activations == 1


async def test_a_server_that_restarts_before_activation_is_reported() -> None:
    """Not every server was restored, so the restore must not appear complete (R1)."""
    gym = five_servers()
    actor = actor_of(gym)
    await actor.fence(wire.FenceOff(**control(fence=SECOND), lease_s=60.0))
    await actor.restore_checkpoint(_stage())
    gym["tools"].restart()
    with pytest.raises(NotReleased) as caught:
        await actor.resume_checkpoint(evolve(release(fence=SECOND), activate=True))
    assert caught.value.names == {"tools"}


# -- restore -----------------------------------------------------------------------------------


def _stage() -> wire.Stage:
    paths = ("gym/agent/a0/x.jsonl", "gym/agent/a1/x.jsonl", "gym/policy/p0/ledger.jsonl")
    return wire.Stage(**control(fence=SECOND), snapshot=SNAPSHOT, files=tuple(map(entry, paths)))


async def test_restore_stages_each_part_where_it_belongs() -> None:
    gym = five_servers()
    actor = actor_of(gym)
    await actor.fence(wire.FenceOff(**control(fence=SECOND), lease_s=60.0))
    await actor.restore_checkpoint(_stage())
    assert kinds_of(gym.order(["fence"])) == ["policy", "agent", "resource"]
    assert kinds_of(gym.order(["restore"])) == ["policy", "agent", "resource"]
    assert set(phases(gym).values()) == {hold.STAGED}
    staged = {name: server.received[-1].files for name, server in gym.by_name.items()}
    assert staged["a0"] == (entry("gym/agent/a0/x.jsonl"),)
    assert staged["p1"] == staged["tools"] == ()
    assert all(server.activations == 0 for server in gym)


async def test_fencing_fails_as_busy_if_work_in_flight_does_not_end() -> None:
    gym = five_servers()
    gym["tools"].part.moving, gym["tools"].part.shared = ("p7_g2",), True
    with pytest.raises(
        Refused, match=r"tools waits for 1: p7_g2; .* restart that server"
    ) as caught:
        await actor_of(gym).fence(wire.FenceOff(**control(0.05), lease_s=60.0))
    assert caught.value.code == wire.BUSY


async def test_discard_and_rollback_reach_every_server() -> None:
    gym = five_servers()
    actor = actor_of(gym)
    await actor.fence(wire.FenceOff(**control(fence=SECOND), lease_s=60.0))
    await actor.restore_checkpoint(_stage())
    await actor.discard_continuations(wire.Discard(**control(fence=SECOND), rollouts=("p7_g2",)))
    assert {server.received[-1].rollouts for server in gym} == {("p7_g2",)}
    await actor.rollback(release(fence=SECOND))
    assert set(phases(gym).values()) == {hold.OPEN}
    assert all(server.activations == 0 for server in gym)


# -- at any time -------------------------------------------------------------------------------


async def test_acknowledge_and_retire_go_to_every_agent() -> None:
    result = wire.ResultRef("p7_g2", 1, "digest")
    gym = five_servers()
    actor = actor_of(gym)
    await actor.acknowledge([result], 5.0, 1)
    await actor.retire(["p8_g0"], 5.0, 1)
    for name in ("a0", "a1"):
        assert gym[name].received == [
            wire.Acknowledge(incarnation=1, results=(result,)),
            wire.Retire(incarnation=1, rollouts=("p8_g0",)),
        ]
    await actor.close()


async def test_a_rollout_runs_on_the_requested_agent_server() -> None:
    request = wire.RunRequest(
        rollout_id="p7_g2", attempt_index=0, incarnation=3, lineage=0, expect="fresh"
    )
    gym = five_servers()
    actor = actor_of(gym)
    reply = await actor.run_rollout("a1", request)
    assert reply.rollout_id == "p7_g2"
    assert gym.log == [("a1", "run")]
    for wrong in ("p0", "a9"):
        with pytest.raises(Refused, match=r"a0, a1"):
            await actor.run_rollout(wrong, request)


async def test_hundreds_of_runs_do_not_hold_up_control_messages() -> None:
    request = wire.RunRequest(
        rollout_id="r", attempt_index=0, incarnation=3, lineage=0, expect="fresh"
    )
    gym = five_servers()
    gym["a0"].faults.append(Fault("run", "late", times=300))
    actor = actor_of(gym)
    requests = (evolve(request, rollout_id=f"r{number}") for number in range(300))
    runs = [asyncio.create_task(actor.run_rollout("a0", run_request)) for run_request in requests]
    await until(lambda: gym.log.count(("a0", "run")) == 300)
    reports = await actor.prepare_checkpoint(prepare())
    assert reports["a0"].fence == FENCE
    gym["a0"].go_on.set()
    replies = await asyncio.gather(*runs)
    assert len({reply.rollout_id for reply in replies}) == 300
