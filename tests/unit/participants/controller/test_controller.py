"""RlController applies each change atomically and keeps its state consistent across restores."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from attrs import evolve

from quiesce.fsm.ports.outcome import InvariantError, Refused, Unavailable
from quiesce.participants.controller import cleanup
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.restoring import CAPTURE_MISSING, GAVE_UP
from quiesce.participants.controller.state import Found
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN
from tests.controller_support import ControllerHarness, play, restore, send_all, settle, world
from tests.unit.participants.controller.support import buffered


async def nothing() -> None:
    """Stand in for a checkpoint write that is durable immediately."""


async def test_a_rollout_from_its_prompt_to_a_trained_step() -> None:
    job = world()
    await buffered(job, 2)
    rows = await job.plane.get_rows(TRAIN, ["p0_g1"])
    assert rows["p0_g1"]["tokens"] == [0, 7, 1, 7]
    assert rows["p0_g1"]["version"] == [0, 0]
    assert rows["p0_g1"]["model"] == '["tiny", "tiny"]'
    assert rows["p0_g1"]["reward"] == 1.0
    assert await job.plane.keys(CAPTURE) == {}
    assert job.rl.conservation()["buffered"] == 2

    assert await job.rl.claim(1, 1) == ("p0",)
    assert set(await job.rl.rows(1)) == {"p0_g0", "p0_g1"}
    await job.rl.commit(1, nothing)
    assert (job.rl.step, set(await job.plane.keys(TRAIN))) == (1, {"p1_g0", "p1_g1"})
    counts = job.rl.conservation()
    assert (counts["drawn"], counts["trained"], counts["buffered"]) == (2, 1, 1)


async def test_siblings_are_spread_over_servers_and_numbered() -> None:
    job = world(group_size=3)
    await job.rl.draw()
    await job.rl.draw()
    servers = [entry.server for entry in job.rl.ledger.entries()]
    assert servers == ["agent/0", "agent/1"] * 3
    requests = await send_all(job)
    assert [request.task for request in requests[:3]] == [
        {"seed": 0, "generation": n} for n in range(3)
    ]


async def test_a_rollout_is_not_sealed_if_storing_its_row_fails() -> None:
    job = world()
    await job.rl.draw()
    (request, _) = await send_all(job)
    await job.gym.turn(request.rollout_id)
    job.gym.end(request.rollout_id)
    job.plane.lose_next_tag()
    with pytest.raises(OSError, match="before the tag"):
        await job.rl.finish(request, job.gym.reply(request))
    assert job.rl.ledger.get(request.rollout_id).state == "dispatched"
    assert job.rl.ledger.unacknowledged() == ()
    assert await job.rl.finish(request, job.gym.reply(request)), "again, and it is taken in"
    assert await job.rl.finish(request, job.gym.reply(request)) is False, "once"


async def test_a_failed_clear_of_capture_rows_is_retried_later() -> None:
    job = world()
    await job.rl.draw()
    first, second = await send_all(job)
    await job.gym.turn(first.rollout_id)
    job.gym.end(first.rollout_id)
    job.plane.fail(3)  # The calls are get, put and clear, so the clear fails.
    assert await job.rl.finish(first, job.gym.reply(first))
    assert set(await job.plane.keys(CAPTURE)) == {"p0_g0/call-0"}
    await play(job, second)
    assert await job.plane.keys(CAPTURE) == {}
    assert job.rl.ledger.uncleared() == ()


async def test_the_refusal_for_a_missing_capture_row_names_the_row() -> None:
    job = world()
    await job.rl.draw()
    (request, _) = await send_all(job)
    await job.gym.turn(request.rollout_id)
    await job.plane.clear(CAPTURE, ["p0_g0/call-0"])
    job.gym.end(request.rollout_id)
    with pytest.raises(Refused, match=r"rows_missing: p0_g0.*p0_g0/call-0"):
        await job.rl.finish(request, job.gym.reply(request))
    assert await job.plane.keys(TRAIN) == {}


@pytest.mark.parametrize("reward", [None, "1", True])
async def test_a_result_without_a_reward_makes_no_row(reward: object) -> None:
    job = world()
    await job.rl.draw()
    (request, _) = await send_all(job)
    await job.gym.turn(request.rollout_id)
    job.gym.end(request.rollout_id, reward)
    with pytest.raises(ValueError, match="p0_g0: the result has no numeric `reward`"):
        await job.rl.finish(request, job.gym.reply(request))
    assert await job.plane.keys(TRAIN) == {}


async def test_a_failed_checkpoint_write_leaves_the_step_claimed() -> None:
    job = world()
    await buffered(job)
    await job.rl.claim(1, 1)

    async def full() -> None:
        assert job.rl.committing
        raise OSError("no space left")

    with pytest.raises(OSError, match="no space"):
        await job.rl.commit(1, full)
    assert not job.rl.committing
    assert job.rl.conservation()["claimed"] == 1
    assert len(await job.rl.rows(1)) == 2
    assert await job.rl.claim(1, 5) == ("p0",), "the same groups again"
    await job.rl.commit(1, nothing)
    assert job.rl.conservation()["trained"] == 1
    with pytest.raises(InvariantError, match=r"step 1.*claimed no groups"):
        await job.rl.commit(1, nothing)


async def test_while_stopped_nothing_is_sent_dropped_acknowledged_or_cleared() -> None:
    job = world()
    await job.rl.draw()
    first, second = await send_all(job)
    await job.rl.draw()
    await play(job, first)
    job.rl.stop_dispatch()
    sending = asyncio.create_task(job.rl.send("p1_g0"))
    dropping = asyncio.create_task(job.rl.drop("p1", "stale"))
    assert await play(job, second), "a reply that is on the wire is taken in"
    await job.rl.tend()
    await settle()
    assert not sending.done()
    assert not dropping.done()
    assert job.gym.retired == []
    assert job.gym.acknowledged == []
    assert set(await job.plane.keys(CAPTURE)) == {"p0_g1/call-0", "p0_g1/call-1"}, (
        "Gym's part may name these rows"
    )
    job.rl.open_dispatch(frozenset())
    await dropping
    assert await sending is None or job.rl.ledger.get("p1_g0") is None
    await job.rl.tend()
    assert len(job.gym.acknowledged) == 2
    assert await job.plane.keys(CAPTURE) == {}


async def test_waiting_at_the_gate_may_be_cancelled() -> None:
    job = world(opened=False)
    await job.rl.draw()
    sending = asyncio.create_task(job.rl.send("p0_g0"))
    await asyncio.sleep(0)
    sending.cancel()
    with pytest.raises(asyncio.CancelledError):
        await sending
    assert job.rl.ledger.get("p0_g0").state == "reserved"


async def test_nothing_is_sent_to_an_unavailable_server() -> None:
    """A rollout whose history is on that server waits, and the others go to another server."""
    job = world()
    await job.rl.draw()
    await send_all(job)
    again = await restore(job.save())
    await again.rl.draw()
    again.rl.open_dispatch(frozenset({"agent/0"}))
    waiting = asyncio.create_task(again.rl.send("p0_g0"))
    for name in ("p0_g1", "p1_g0", "p1_g1"):
        assert (await again.rl.send(name)).rollout_id == name
        assert again.rl.ledger.get(name).server == "agent/1"
    await settle()
    assert not waiting.done()
    again.rl.open_dispatch(frozenset())
    assert (await waiting).expect == "continuation"
    assert again.rl.ledger.get("p0_g0").server == "agent/0"


async def test_failed_acks_stay_pending_across_a_restore() -> None:
    job = world()
    await buffered(job)
    job.rl.stop_dispatch()
    job.gym.ack_failures.append(Unavailable("agent-0 is away"))
    assert await job.rl.flush_acks(1.0) == 2
    again = await restore(job.save())
    assert {ack.rollout_id for ack in again.rl.ledger.unacknowledged()} == {"p0_g0", "p0_g1"}
    assert await again.rl.flush_acks(1.0) == 0
    assert len(again.gym.acknowledged) == 2


async def test_a_failed_ack_batch_does_not_block_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cleanup, "ACK_BATCH", 1)
    job = world()
    await buffered(job)
    job.gym.ack_failures.append(Unavailable("agent-0 is away"))
    assert await job.rl.flush_acks(1.0) == 1
    assert await job.rl.flush_acks(1.0) == 0


async def test_an_ack_flush_is_abandoned_when_dispatch_stops() -> None:
    job = world()
    await buffered(job)
    asked = asyncio.Event()

    async def hang(results: object, timeout_s: float, incarnation: int) -> None:
        asked.set()
        await asyncio.Event().wait()

    job.gym.acknowledge = hang
    tending = asyncio.create_task(job.rl.tend())
    await asked.wait()
    job.rl.stop_dispatch()
    await settle()
    assert tending.done(), "it does not wait for Gym"
    assert len(job.rl.ledger.unacknowledged()) == 2


async def test_rows_of_a_discarded_history_are_retained_until_the_new_run_ends() -> None:
    """Gym references the rows until the new run arrives, so a cut before then needs them."""

    job = world(group_size=1)
    await job.rl.draw()
    (first,) = await send_all(job)
    await job.gym.turn("p0_g0")
    await job.rl.start_over(first, "loop_failed")
    named = job.gym.runs["p0_g0"].rows
    assert named
    assert set(named) <= set(await job.plane.keys(CAPTURE))
    (again,) = await send_all(job)
    await play(job, again)
    assert await job.plane.keys(CAPTURE) == {}
    assert job.rl.ledger.uncleared() == ()


async def test_a_group_is_dropped_when_a_rollout_exceeds_max_start_overs() -> None:
    job = world(max_start_overs=1)
    await job.rl.draw()
    first, second = await send_all(job)
    await job.gym.turn(first.rollout_id)
    await job.rl.start_over(first, "lineage_lost")
    (again,) = await send_all(job)
    assert (again.rollout_id, again.attempt_index, again.lineage) == ("p0_g0", 1, 1)
    assert await job.rl.finish(first, job.gym.reply(first)) is False, "run 0 is closed"
    await play(job, second)
    await job.rl.start_over(again, "lineage_lost")
    assert job.rl.ledger.totals.dropped == {GAVE_UP: 1}
    assert job.rl.conservation()["dropped"] == 1
    assert job.gym.retired == ["p0_g0"]
    assert await job.plane.keys(TRAIN) == {}, "its sibling's row leaves too"
    await job.rl.start_over(again, "late")  # The group is gone, so nothing happens.
    await job.rl.drop("p0", "late")


async def test_a_prompt_that_is_put_back_is_drawn_again() -> None:
    job = world(tasks=2)
    await job.rl.draw()
    await job.rl.drop("p0", "stale", put_back=True)
    again = await restore(job.save(), tasks=2)
    drawn = [await again.rl.draw() for _ in range(3)]
    assert drawn == ["p1", "p2", None]
    assert [entry.prompt for entry in again.rl.ledger.entries()] == [0, 0, 1, 1]


async def test_unreferenced_capture_rows_are_cleared_when_their_group_is_trained() -> None:
    job = world()
    await buffered(job, 2)
    await job.plane.put("p0_g0/call-9", {"tokens": [1]})  # This row is from an abandoned call.
    await job.plane.put("p1_g0-a3/call-0", {"tokens": [1]})
    await job.rl.claim(1, 1)
    await job.rl.commit(1, nothing)
    assert set(await job.plane.keys(CAPTURE)) == {"p1_g0-a3/call-0"}, "p1 is not trained yet"


async def test_a_buffered_group_that_is_dropped_is_not_claimed() -> None:
    job = world()
    await buffered(job, 2)
    await job.rl.drop("p0", "stale")
    assert job.rl.conservation()["dropped"] == 1
    assert await job.rl.claim(1, 2) is None
    assert await job.rl.claim(1, 1) == ("p1",)
    with pytest.raises(InvariantError, match="p1_g0 is claimed"):
        await job.rl.drop("p1", "stale")


async def test_a_row_is_removed_if_its_group_is_dropped_while_it_is_being_stored() -> None:
    job = world()
    await job.rl.draw()
    (request, _) = await send_all(job)
    await job.gym.turn(request.rollout_id)
    job.gym.end(request.rollout_id)
    reply, put = job.gym.reply(request), job.plane.put_rows

    async def slow(*args: object) -> None:
        await job.rl.drop("p0", "stale")
        await put(*args)

    job.plane.put_rows = slow
    assert await job.rl.finish(request, reply) is False
    assert await job.plane.keys(TRAIN) == {}


# -- restore -----------------------------------------------------------------------------------


async def test_rollouts_in_each_state_are_restored_and_restoring_twice_gives_the_same_run() -> None:
    job = world(tasks=4)
    await buffered(job)
    await job.rl.draw()
    parked, ended = await send_all(job)
    await job.gym.turn(parked.rollout_id)
    await job.gym.turn(ended.rollout_id)
    job.gym.end(ended.rollout_id)
    await job.rl.draw()
    saved = job.save()
    for incarnation in (2, 3):
        again = await restore(saved, incarnation, tasks=4)
        assert again.loaded.decisions == (
            "p0_g0: finished, kept",
            "p0_g1: finished, kept",
            "p1_g0: run 0 → run 1, continues after call-0",
            "p1_g1: run 0 → run 1, finished in Gym, answered at once",
            "p2_g0: had not started at the snapshot",
            "p2_g1: had not started at the snapshot",
        )
        requests = {request.rollout_id: request for request in await send_all(again)}
        first = requests["p1_g0"]
        assert (first.incarnation, first.attempt_index, first.lineage) == (incarnation, 1, 0)
        assert (first.expect, first.expect_call) == ("continuation", "call-0")
        assert requests["p1_g1"].expect == "finished"
        assert (requests["p2_g0"].expect, requests["p2_g0"].lineage) == ("fresh", 1)
        assert list(requests)[:2] == ["p1_g0", "p1_g1"], "those that Gym waits for go first"
        for request in requests.values():
            assert await play(again, request)
        rows = await again.plane.get_rows(TRAIN, ["p1_g0"])
        assert rows["p1_g0"]["tokens"] == [0, 7, 1, 7, 2, 7]
        assert again.rl.conservation()["buffered"] == 3


async def test_three_restores_in_a_row_keep_the_history() -> None:
    job = world()
    await job.rl.draw()
    await send_all(job)
    for cycle in range(1, 4):
        await job.gym.turn("p0_g0")
        job = await restore(job.save(), incarnation=cycle + 1)
        request = (await send_all(job))[0]
        assert (request.attempt_index, request.lineage) == (cycle, 0)
        assert request.expect_call == f"call-{cycle - 1}"
    assert await play(job, request, turns=1)
    row = (await job.plane.get_rows(TRAIN, ["p0_g0"]))["p0_g0"]
    assert row["tokens"] == [0, 7, 1, 7, 2, 7, 3, 7]


async def test_a_snapshot_before_the_runs_are_sent_again_loses_no_continuation() -> None:
    job = world()
    await job.rl.draw()
    await send_all(job)
    await job.gym.turn("p0_g0")
    second = await restore(job.save())
    for run in second.gym.runs.values():
        run.attempt_index = 1  # Gym does this when it restores the runs.
    third = await restore(second.save(), incarnation=3)
    assert third.loaded.answered == ()
    assert third.loaded.continued == ("p0_g0", "p0_g1")
    assert third.rl.ledger.get("p0_g0").attempt_index == 2
    assert third.rl.ledger.get("p0_g0").start_overs == 0


async def test_claims_that_the_anchor_does_not_contain_are_buffered_again() -> None:
    job = world(tasks=4)
    await buffered(job, 3)
    await job.rl.claim(1, 1)
    await job.rl.claim(2, 1)
    saved = job.save(anchor_step=1)
    again = await restore(saved, tasks=4)
    counts = again.rl.conservation()
    assert (counts["trained"], counts["claimed"], counts["buffered"]) == (1, 0, 2)
    assert set(again.loaded.keep_train) == {"p1_g0", "p1_g1", "p2_g0", "p2_g1"}
    assert again.rl.step == 1
    assert await again.rl.claim(2, 2) == ("p1", "p2"), "the undone claim is first"


@pytest.mark.parametrize("save_period", [1, 2, 3])
async def test_a_restore_returns_the_steps_after_the_checkpoint_for_any_save_period(
    save_period: int,
) -> None:
    """Rows are retained until a checkpoint contains their step.

    At any step, a restore returns exactly the rows of the steps that the checkpoint lacks (R6).
    """

    job = world(tasks=7)
    await buffered(job, 7)
    for step in range(1, 6):
        await job.rl.claim(step, 1)
        if step % save_period == 0:
            await job.rl.commit(step, nothing)
        anchor = step - step % save_period
        assert job.rl.step == anchor
        again = await restore(job.save(anchor_step=anchor), tasks=7)
        counts = again.rl.conservation()
        assert (counts["trained"], counts["claimed"]) == (anchor, 0)
        assert counts["buffered"] == 7 - anchor
        following = [await again.rl.claim(number, 1) for number in range(anchor + 1, 8)]
        assert following == [(f"p{number}",) for number in range(anchor, 7)], "in their order"


async def test_committing_a_step_that_claimed_nothing_raises_an_invariant_error() -> None:
    job = world()
    await buffered(job)
    await job.rl.claim(1, 1)
    for step in (0, 2):
        with pytest.raises(InvariantError, match="claimed no groups"):
            await job.rl.commit(step, nothing)
    await job.rl.commit(1, nothing)
    with pytest.raises(InvariantError, match="claimed no groups"):
        await job.rl.commit(1, nothing)


async def test_a_checkpoint_behind_the_ledger_is_refused_and_changes_nothing() -> None:
    job = world()
    await buffered(job)
    await job.rl.claim(1, 1)
    await job.rl.commit(1, nothing)
    with pytest.raises(ValueError, match=r"step 1 .*checkpoint.* step 0"):
        await restore(job.save(anchor_step=0))


async def test_a_rollout_whose_rows_are_gone_starts_over_and_is_counted() -> None:
    job = world()
    await job.rl.draw()
    await send_all(job)
    await job.gym.turn("p0_g0")
    await job.plane.clear(CAPTURE, ["p0_g0/call-0"])
    again = await restore(job.save())
    assert again.loaded.started_over == {"p0_g0": CAPTURE_MISSING}
    assert again.loaded.discard == ("p0_g0",)
    assert again.rl.ledger.get("p0_g0").start_overs == 1
    assert again.rl.ledger.get("p0_g1").start_overs == 0


async def test_a_snapshot_that_lacks_a_referenced_row_is_refused() -> None:
    """If the data plane was not saved, missing rows are allowed: they may have gone since."""

    def rows(train: frozenset[str]) -> dict[str, Any]:
        return {"_train": dict.fromkeys(train), "_capture": []}

    job = world()
    await buffered(job)
    saved, train = job.save(), frozenset(await job.plane.keys(TRAIN))
    whole = Found(incarnation=2, gym=job.gym.facts(), data_plane=rows(train))
    assert (await world().rl.load(saved.records, whole)).started_over == {}
    less = evolve(whole, data_plane=rows(train - {"p0_g1"}))
    with pytest.raises(ValueError, match="p0_g1: its training row is missing"):
        await world().rl.load(saved.records, less)


async def test_a_restore_drops_a_group_that_started_over_too_often() -> None:
    job = world(max_start_overs=0)
    await job.rl.draw()
    first, second = await send_all(job)
    await play(job, second)
    job.gym.runs.pop(first.rollout_id)
    again = await restore(job.save(), max_start_overs=0)
    assert again.loaded.decisions[0] == "p0_g0: dropped, its group started over too often"
    assert again.rl.ledger.totals.dropped == {GAVE_UP: 1}
    assert again.loaded.keep_train == ()
    assert await again.rl.draw() == "p1"


async def test_a_trained_group_is_not_dropped_by_a_restore_with_a_lower_start_over_limit() -> None:
    job = world()
    await job.rl.draw()
    first, second = await send_all(job)
    await job.rl.start_over(first, "loop_failed")
    await play(job, second)
    await play(job, *await send_all(job))
    await job.rl.claim(1, 1)
    await job.rl.commit(1, nothing)
    again = await restore(job.save(), max_start_overs=0)
    assert again.rl.conservation()["trained"] == 1
    assert len(again.rl.ledger.unacknowledged()) == 2, "its ACKs"


async def test_a_rollout_whose_training_row_is_lost_starts_over() -> None:
    job = world()
    await buffered(job)
    await job.plane.clear(TRAIN, ["p0_g1"])
    again = await restore(job.save())
    assert again.loaded.started_over == {"p0_g1": "its training row is missing"}
    assert again.rl.conservation()["in_flight"] == 1
    (request,) = await send_all(again)
    assert await play(again, request)
    assert await again.rl.claim(1, 1) == ("p0",)


@pytest.mark.parametrize("name", ["ledger", "totals", "loader", "replay"])
async def test_a_load_with_missing_records_fails_and_changes_nothing(name: str) -> None:
    job = world()
    await buffered(job, 2)
    saved = job.save()
    del saved.records[name]
    fresh = world()
    with pytest.raises(ValueError, match=name):
        await fresh.rl.load(saved.records, None)
    assert fresh.rl.conservation()["drawn"] == 0


async def test_saved_state_with_inconsistent_counts_is_refused() -> None:
    job = world()
    await buffered(job, 2)
    saved = job.save()
    del saved.records["ledger"][:2]
    fresh = world()
    with pytest.raises(ValueError, match=r"2 prompts.*ledger has 1"):
        await fresh.rl.load(saved.records, None)
    assert (fresh.rl.loader.drawn, fresh.rl.ledger.entries()) == (0, ())
    saved = job.save()
    saved.records["replay"][0]["buffered"] = ["p0"]
    with pytest.raises(ValueError, match=r"1 buffered and 0 claimed"):
        await fresh.rl.load(saved.records, None)


# p0 is claimed, p1 buffered, p2 in flight, p3 reserved, p4 not drawn.
CHANGES: dict[str, tuple[Callable[[RlController], Coroutine[Any, Any, Any]], str | None]] = {
    "draw": (lambda rl: rl.draw(), None),
    "send": (lambda rl: rl.send("p3_g0"), None),
    "drop": (lambda rl: rl.drop("p2", "stale"), None),
    "claim": (lambda rl: rl.claim(2, 1), None),
    "rows": (lambda rl: rl.rows(1), "restored"),
    "commit": (lambda rl: rl.commit(1, nothing), "restored"),
}


@pytest.mark.parametrize("change", CHANGES)
async def test_an_operation_requested_before_a_restore_has_no_effect_after_it(change: str) -> None:
    """This holds whether it waits at the gate, at the barrier or for the data plane."""
    job = world(tasks=5)
    await buffered(job, 2)
    await job.rl.claim(1, 1)
    await job.rl.draw()
    await send_all(job)
    await job.rl.draw()
    saved = job.save()
    rows = {"_train": await job.plane.keys(TRAIN), "_capture": await job.plane.keys(CAPTURE)}
    found = Found(incarnation=2, gym=job.gym.facts(), data_plane=rows)

    over, read = asyncio.Event(), asyncio.Event()
    ask, refusal = CHANGES[change]
    job.rl.stop_dispatch()
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        tasks.create_task(ended(job, over))
        await settle()
        restoring = tasks.create_task(job.rl.load(saved.records, found))
        await settle()
        job.plane.pause = read.wait
        asked = tasks.create_task(refusal_of(ask(job.rl)))
        await settle()
        assert not restoring.done(), "a change that is under way ends in its own books"
        over.set()
        await restoring
        restored = job.save()
        read.set()
        job.rl.open_dispatch(frozenset())
    assert asked.result() == refusal
    assert job.save().records == restored.records
    assert job.gym.retired == []
    assert job.rl.conservation()["drawn"] == 4


async def ended(job: ControllerHarness, over: asyncio.Event) -> None:
    """Hold a mutation open until `over` is set."""
    async with job.rl.mutation("finish"):
        await over.wait()


async def refusal_of(change: Coroutine[Any, Any, Any]) -> str | None:
    """Return the refusal's code, or None if the operation had nothing to do."""
    try:
        assert await change is None
    except Refused as refusal:
        return refusal.code
    return None


async def test_a_drop_that_waited_while_a_restore_was_rolled_back_is_carried_out() -> None:
    job = world()
    await job.rl.draw()
    await send_all(job)
    job.rl.stop_dispatch()
    dropping = asyncio.create_task(job.rl.drop("p0", "stale"))
    await settle()
    before = job.rl.state().records
    await job.rl.load(before, Found(incarnation=2, gym=job.gym.facts()))
    await job.rl.load(before, None)
    job.rl.open_dispatch(frozenset())
    await dropping
    assert job.rl.conservation()["dropped"] == 1
    assert job.gym.retired == ["p0_g0", "p0_g1"]


async def test_changes_reflects_new_draws_and_turns() -> None:
    job, turns = world(), [0]
    quiet = job.rl.changes()
    await job.rl.draw()
    assert job.rl.changes() != quiet
    await send_all(job)
    assert job.rl.changes() is None, "turns may have finished in Gym"
    counted = world(turns=lambda: turns[0])
    before = counted.rl.changes()
    turns[0] += 1
    assert counted.rl.changes() != before


def test_a_group_size_of_zero_is_refused() -> None:
    with pytest.raises(ValueError, match="group_size"):
        world(group_size=0)
