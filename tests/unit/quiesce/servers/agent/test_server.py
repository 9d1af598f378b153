"""The agent server: runs, journaling and replay, parking, and saved state (H5, R3, R4, R7)."""

from __future__ import annotations

import asyncio

import httpx
import pytest

from quiesce.checks import virtual_time
from quiesce.participants.gym.protocol import wire
from quiesce.util import strict
from tests.gym_world import (
    TIMED,
    GymHarness,
    code,
    drain,
    fence,
    play,
    prepare,
    report,
    run_request,
    send,
    until,
)
from tests.unit.quiesce.servers.agent.support import (
    ASK,
    CONTINUE,
    agent_close,
    commit_agent,
    make_flaky,
    parked,
    places_in_flight,
    restore_servers,
    saved_at_call_2,
)

# -- /run -------------------------------------------------------------------------------------


async def test_a_run_survives_its_caller_and_a_repeat_joins_it(tmp_path):
    world = GymHarness(tmp_path)
    world.upstream.open.clear()
    first = world.start()
    await until(lambda: world.upstream.asked)
    first.cancel()
    second, third = world.start(), world.start()
    world.upstream.open.set()
    answers = [(await task).json() for task in (second, third)]
    assert answers[0] == answers[1] == (await world.start()).json()  # retained
    assert len(world.upstream.asked) == 3


async def test_a_newer_run_closes_the_older_one(tmp_path):
    world = GymHarness(tmp_path)
    world.upstream.open.clear()
    old = world.start()
    await until(lambda: world.upstream.asked)
    new = world.start(attempt_index=1)
    assert code(await old) == (409, wire.STALE_ATTEMPT)
    world.upstream.open.set()
    assert (await new).json()["rows"][0] == "p7_g2-a1/call-1"
    assert code(await world.start()) == (409, wire.STALE_ATTEMPT)


@pytest.mark.parametrize("expect", ["continuation", "finished"])
async def test_a_run_that_expects_saved_state_is_refused_if_there_is_none(tmp_path, expect):
    world = GymHarness(tmp_path)
    answer = await world.start(attempt_index=1, expect=expect, expect_call="call-1")
    assert code(answer) == (409, wire.NO_CONTINUATION)
    assert world.upstream.asked == []


@pytest.mark.parametrize("outcome", ["raises", "no number"])
async def test_a_failing_loop_produces_a_reply_with_an_error(tmp_path, outcome):
    async def loop(task, http):
        if outcome == "raises":
            raise LookupError("no such thing")
        return {"reward": float("nan")}

    world = GymHarness(tmp_path, loop)
    reply = await world.run()
    assert reply.result is None
    assert reply.error.startswith("LookupError: no" if outcome == "raises" else "the loop's")
    assert await world.run() == reply


async def test_results_are_retained_until_acknowledged(tmp_path):
    world = GymHarness(tmp_path)
    reply = await world.run()
    unknown = wire.ResultRef("p9_g9", 0, "d")
    other = wire.ResultRef("p7_g2", 0, "another digest")
    acknowledge = wire.Acknowledge(incarnation=1, results=(unknown, other))
    assert (await world.ask("agent", wire.ACKNOWLEDGE, acknowledge)).finished == ()
    assert await world.run() == reply

    own = wire.ResultRef("p7_g2", 0, reply.result_digest)
    acknowledge = wire.Acknowledge(incarnation=1, results=(unknown, own))
    for _ in range(2):  # The acknowledgement is repeated if its response is lost.
        assert (await world.ask("agent", wire.ACKNOWLEDGE, acknowledge)).finished == (own,)
    assert code(await world.start()) == (409, wire.STALE_ATTEMPT)


async def test_a_newer_run_of_an_acknowledged_rollout_is_not_reported_as_finished(tmp_path):
    world = GymHarness(tmp_path)
    own = wire.ResultRef("p7_g2", 0, (await world.run()).result_digest)
    acknowledge = wire.Acknowledge(incarnation=1, results=(own,))
    await world.ask("agent", wire.ACKNOWLEDGE, acknowledge)
    world.upstream.open.clear()
    newer = world.start(attempt_index=1)
    await until(lambda: world.agent.live_runs())
    assert (await world.ask("agent", wire.ACKNOWLEDGE, acknowledge)).finished == ()
    world.upstream.open.set()
    assert (await newer).status_code == 200


async def test_retire_cancels_the_run_and_rejects_repeats_of_it(tmp_path):
    world = GymHarness(tmp_path)
    world.upstream.open.clear()
    task = world.start()
    await until(lambda: world.upstream.asked)
    await world.ask("agent", wire.RETIRE, wire.Retire(incarnation=1, rollouts=("p7_g2", "unknown")))
    assert code(await task) == (409, wire.STALE_ATTEMPT)
    assert world.agent.live_runs() == 0
    assert code(await world.start()) == (409, wire.STALE_ATTEMPT)


async def test_bad_requests_are_rejected_and_start_nothing(tmp_path):
    world = GymHarness(tmp_path)
    good = strict.write(run_request())
    bad = [
        good | {"rollout_id": "../x"},
        good | {"attempt_index": -1, "lineage": -1},
        good | {"lineage": 3},
        good | {"attempt_index": "0"},
        good | {"extra": 1},
        {},
    ]
    for body in bad:
        answer = await world.clients["agent"].post("/run", json=body)
        assert code(answer) == (400, wire.BAD_REQUEST), body
    assert world.agent.live_runs() == 0


# -- parking ----------------------------------------------------------------------------------


async def test_a_closed_agent_starts_nothing_and_records_no_finish(tmp_path):
    world = GymHarness(tmp_path)
    world.upstream.open.clear()
    last_turn = world.start("p1_g0", task={"turns": 1, "say": "x"})
    await until(lambda: world.upstream.asked)
    await agent_close(world, fence(1))
    at_the_door = world.start("p2_g0")
    world.upstream.open.set()
    drained = await world.ask("agent", "drain", drain(fence(1)))
    assert drained.quiet
    assert not last_turn.done()
    assert not at_the_door.done()
    saved = await commit_agent(world, fence(1))
    assert saved.finished == ()  # The loop has returned, but its finish is not recorded yet.
    assert [line.rollout_id for line in saved.continuations] == ["p1_g0"]
    await world.release(fence(1))
    assert (await last_turn).status_code == (await at_the_door).status_code == 200


async def test_a_run_that_is_between_two_retries_is_not_parked(tmp_path):
    """The policy server closed first and refuses calls, while the agent is still open (H5)."""

    world = GymHarness(tmp_path)
    by = fence(1)
    await world.ask("policy", "prepare", prepare(by))
    task = world.start()
    await until(lambda: places_in_flight(world) == {"retry"})
    assert world.agent.blockers() == ["p7_g2"]
    drained = await parked(world, by)
    assert drained.quiet
    assert places_in_flight(world) == {"gate"}
    await world.release(by)
    assert (await task).status_code == 200


async def test_tool_calls_of_the_current_turn_complete_during_the_drain(tmp_path):
    world = GymHarness(tmp_path)
    world.counter.open.clear()
    task = world.start()
    await until(lambda: world.agent.live_runs() and "resource" in places_in_flight(world))
    await agent_close(world, fence(1))
    waiting = await world.ask("agent", "drain", drain(fence(1), timeout_s=0.0))
    said = ("tools has not answered p7_g2 for 0 s (POST /add)",)
    assert (waiting.quiet, waiting.blockers) == (False, said)
    world.counter.open.set()
    assert (await world.ask("agent", "drain", drain(fence(1)))).quiet
    saved = await commit_agent(world, fence(1))
    assert saved.continuations[0].resource_state_revisions == {"tools": 1}
    assert saved.rows == {"p7_g2": ("p7_g2/call-1",)}
    await world.release(fence(1))
    assert (await task).status_code == 200


async def test_drain_none_does_not_wait_for_the_model(tmp_path):
    world = GymHarness(tmp_path)
    world.upstream.open.clear()
    task = world.start()
    await until(lambda: world.upstream.asked)
    _, saved = await world.save(fence(1), drain="none")
    assert saved["agent"].continuations[0].last_committed_model_call_id is None
    assert world.sink.rows == {}
    world.upstream.open.set()
    await asyncio.sleep(0)
    renew = wire.Renew(fence=fence(1), lease_s=60, **TIMED)
    for kind in ("policy", "agent", "resource"):
        assert not (await world.ask(kind, "renew", renew)).moved
    assert world.sink.rows == {}  # The reply has arrived, but its row waits for the release.
    await world.release(fence(1))
    assert (await task).status_code == 200
    assert len(world.upstream.asked) == 3


def test_parked_time_does_not_count_towards_the_loops_own_timeout(tmp_path):
    async def loop(task, http):
        reply = await http.post("http://policy/v1/chat/completions", json=ASK, timeout=10)
        return reply.status_code

    async def main():
        world = GymHarness(tmp_path, loop)
        await agent_close(world, fence(1))
        task = world.start()
        await asyncio.sleep(40)
        await world.release(fence(1))
        assert (await task).json()["result"] == 200

    virtual_time.run(main())


@pytest.mark.parametrize("stuck", ["model", "tool", "code"])
async def test_a_straggler_is_saved_at_its_last_boundary(tmp_path, stuck):
    go = asyncio.Event()

    async def loop(task, http):
        await http.post("http://policy/v1/chat/completions", json=ASK)
        if stuck == "code":
            await go.wait()
        await http.post("http://tools/add", json={"n": 1})
        return (await http.post("http://tools/look", json={})).json()["count"]

    world = GymHarness(tmp_path, loop, reads={"/look"})
    if stuck == "model":
        world.upstream.open.clear()
    if stuck == "tool":
        world.counter.open.clear()
    task = world.start()
    places = {"model": "model", "tool": "resource"}
    if stuck == "code":
        await until(lambda: world.sink.rows and not places_in_flight(world))
    else:
        await until(lambda: world.upstream.asked and places[stuck] in places_in_flight(world))
    by = fence(1)
    for kind in ("policy", "agent", "resource"):
        await world.ask(kind, "prepare", prepare(by, timeout_s=0.0, straggler="start_over"))
    for kind in ("policy", "agent", "resource"):
        assert (await world.ask(kind, "drain", drain(by))).quiet, kind
    saved = await world.commit(by)
    assert [line.rollout_id for line in saved["agent"].continuations] == ["p7_g2"]
    assert saved["agent"].restarts == saved["resource"].restarts == ()
    for event in (go, world.upstream.open, world.counter.open):
        event.set()
    await asyncio.sleep(0)
    renew = wire.Renew(fence=by, lease_s=60, **TIMED)
    assert not any([(await world.ask(kind, "renew", renew)).moved for kind in world.servers])
    await world.release(by)
    assert (await task).json()["result"] == 1


async def _save(world, number, **how):
    """Try a save, and return the kinds of server that are not quiet and the rollouts left out."""
    by, kinds = fence(number), ("policy", "agent", "resource")
    for kind in kinds:
        await world.ask(kind, "prepare", prepare(by, straggler="start_over", **how))
    reports = {kind: await world.ask(kind, "drain", drain(by, timeout_s=0.0)) for kind in kinds}
    waits = {kind for kind, report in reports.items() if not report.quiet}
    out = [] if waits else (await world.commit(by))["agent"].restarts
    await world.release(by)
    return waits, [restart.rollout_id for restart in out]


async def test_later_saves_do_not_wait_again_for_the_same_hung_call(tmp_path):
    """Otherwise a hung tool would cause a long pause for all rollouts at every save (H8)."""

    async def loop(task, http):
        await http.post("http://tools/add", json={"n": 1})
        await http.post("http://tools/add", json={"n": 1})

    world = GymHarness(tmp_path, loop)
    world.counter.open.clear()
    task = world.start()
    await until(lambda: "resource" in places_in_flight(world))
    assert await _save(world, 1, timeout_s=60.0) == ({"agent", "resource"}, [])
    assert await _save(world, 2, timeout_s=0.0) == (set(), [])
    assert await _save(world, 3, timeout_s=60.0) == (set(), [])
    world.counter.open.set()
    assert (await task).status_code == 200
    assert await _save(world, 4, timeout_s=60.0) == (set(), [])


# -- calls with an unknown outcome ------------------------------------------------------------


@pytest.mark.parametrize(
    ("server", "path"), [("tools", "/add"), ("policy", "/v1/chat/completions")]
)
async def test_a_call_on_a_broken_connection_is_retried_and_applied_once(
    tmp_path, server, path, no_pauses
):
    world = GymHarness(tmp_path)
    make_flaky(world, server, path, 2)
    reply = await world.run()
    assert [count for _, count in reply.result] == [1, 3, 6]
    assert len(world.counter.applied) == len(world.upstream.asked) == 3


@pytest.fixture
def no_pauses(monkeypatch):
    for folder in ("agent", "runs"):
        pauses = f"quiesce.servers.{folder}.calls.RETRY_PAUSES_S"
        monkeypatch.setattr(pauses, (0.0, 0.0, 0.0, 0.0, None))


async def test_a_tool_call_whose_outcome_stays_unknown_starts_the_rollout_over(tmp_path, no_pauses):
    """This applies if nothing shows that the server was ever reached. Otherwise the rollout is
    recovered (L1).
    """
    world = GymHarness(tmp_path)
    make_flaky(world, "tools", "/add", 99).error = httpx.WriteError("broken pipe")
    assert code(await world.start()) == (409, wire.UNCERTAIN)
    assert len(world.counter.applied) == 1
    await parked(world, fence(1))
    saved = await commit_agent(world, fence(1))
    assert saved.restarts == (wire.Restart("p7_g2", wire.UNCERTAIN),)
    assert saved.continuations == ()


async def test_a_tool_timeout_is_raised_in_the_loop_and_the_call_is_settled(tmp_path, no_pauses):
    """The loop sees the timeout and continues. Before the tool server gets any other request, it
    reports by request id whether the call was applied (H5).
    """

    async def loop(task, http):
        try:
            await http.post("http://tools/add", json={"n": 1})
        except httpx.ReadTimeout:
            await http.post("http://policy/v1/chat/completions", json=ASK)
            return (await http.post("http://tools/add", json={"n": 2})).json()["count"]

    world = GymHarness(tmp_path, loop)
    make_flaky(world, "tools", "/add", 1).error = httpx.ReadTimeout("too slow")
    _, snapshot, saved = await saved_at_call_2(world, fence(1))
    assert saved["agent"].restarts == ()
    assert saved["agent"].continuations[0].resource_state_revisions == {"tools": 2}
    assert len(world.counter.applied) == 2
    world = GymHarness(tmp_path, loop)
    await restore_servers(world, snapshot, saved)
    assert (await world.run(**CONTINUE)).result == 3
    assert world.counter.applied == []


async def test_the_outcome_of_a_timed_out_call_is_requested_without_the_timeout(
    tmp_path, no_pauses
):
    """Otherwise a tool slower than the loop's timeout could never report the outcome (H5)."""

    timed_out = asyncio.Event()

    class TakesLonger(httpx.AsyncBaseTransport):
        async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
            if wire.PROBE not in request.headers:
                assert request.extensions["timeout"]["read"] is None
                await timed_out.wait()
            return await tools.handle_async_request(request)

    async def loop(task, http):
        with pytest.raises(httpx.ReadTimeout):
            await http.post("http://tools/add", json={"n": 1}, timeout=0.001)
        timed_out.set()
        return (await http.post("http://tools/add", json={"n": 2})).json()["count"]

    world = GymHarness(tmp_path, loop)
    tools = world.inner["tools"]

    world.agent._router.transports["tools"] = TakesLonger()
    assert (await world.run()).result == 3


async def test_a_server_that_stays_down_raises_a_connect_error_in_the_loop(tmp_path, no_pauses):
    async def loop(task, http):
        try:
            await http.post("http://tools/add", json={"n": 1})
        except httpx.ConnectError:
            return "down"

    class Down(httpx.AsyncBaseTransport):
        async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
            raise httpx.ConnectError("refused")

    world = GymHarness(tmp_path, loop)
    world.agent._router.transports["tools"] = Down()
    assert (await world.run()).result == "down"


# -- restore ----------------------------------------------------------------------------------


async def test_a_loop_that_takes_a_different_path_gets_no_saved_reply(tmp_path):
    async def other(task, http):
        reply = await http.post("http://policy/v1/chat/completions", json=ASK)
        return reply.status_code

    async def short(task, http):
        return "nothing asked"

    async def in_other_words(task, http):
        return await play(task | {"say": "good day"}, http)

    _, snapshot, saved = await saved_at_call_2(GymHarness(tmp_path), fence(1))
    for loop in (other, short, in_other_words):
        world = GymHarness(tmp_path, loop)
        await restore_servers(world, snapshot, saved)
        reply = await world.run(**CONTINUE)
        assert (reply.replayed, reply.error) == (0, None)
        assert reply.turns == len(world.upstream.asked)


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        ({"expect_call": "call-2"}, wire.NO_CONTINUATION),
        ({"expect_call": None}, wire.NO_CONTINUATION),
        ({"expect": "finished"}, wire.NO_CONTINUATION),
        ({"lineage": 1}, wire.NO_CONTINUATION),
        ({"incarnation": 1}, wire.STALE_ATTEMPT),
        ({"attempt_index": 0, "lineage": 0}, wire.STALE_ATTEMPT),
        ({"task": {"turns": 9, "say": "other"}}, wire.REPLAY_MISMATCH),
    ],
)
async def test_only_a_matching_request_can_claim_a_continuation(tmp_path, wrong, why):
    _, snapshot, saved = await saved_at_call_2(GymHarness(tmp_path), fence(1))
    world = GymHarness(tmp_path)
    await restore_servers(world, snapshot, saved)
    assert code(await world.start(**(CONTINUE | wrong))) == (409, why)
    assert (await world.run(**CONTINUE)).replayed == 1


async def test_a_restore_into_surviving_servers_replaces_their_state(tmp_path):
    """Only the trainer died. Live runs are closed, and sessions and responses are replaced (R4)."""

    world = GymHarness(tmp_path)
    task, snapshot, saved = await saved_at_call_2(world, fence(1))
    await world.release(fence(1))
    assert (await task).status_code == 200
    assert world.counter.counts == {"p7_g2": 6}
    world.upstream.open.clear()
    stale = world.start("p8_g0")
    await until(lambda: len(world.upstream.asked) == 4)
    staging = asyncio.create_task(world.stage(fence(1, 2), snapshot, saved))
    await until(lambda: world.agent.gate.closed)
    world.upstream.open.set()
    await staging
    assert world.counter.counts["p7_g2"] == 6  # The snapshot is only staged so far (R1).
    await world.release(fence(1, 2))
    assert code(await stale) == (409, wire.STALE_ATTEMPT)
    assert world.counter.counts == {"p7_g2": 1}
    reply = await world.run(**CONTINUE)
    assert [count for _, count in reply.result] == [1, 3, 6]


async def test_a_rollback_leaves_live_runs_intact(tmp_path):
    world = GymHarness(tmp_path)
    task, snapshot, saved = await saved_at_call_2(world, fence(1))
    await world.stage(fence(1, 2), snapshot, saved)
    await world.release(fence(1, 2), "rollback")
    assert [count for _, count in (await task).json()["result"]] == [1, 3, 6]


async def test_an_unclaimed_continuation_is_in_the_next_snapshot(tmp_path):
    _, snapshot, saved = await saved_at_call_2(GymHarness(tmp_path), fence(1))
    world = GymHarness(tmp_path)
    await restore_servers(world, snapshot, saved)
    again, saved = await world.save(fence(2, 2))
    (line,) = saved["agent"].continuations
    assert (line.attempt_index, line.capture_key) == (1, "p7_g2")
    world = GymHarness(tmp_path)
    await restore_servers(world, again, saved, incarnation=3)
    reply = await world.run(**(CONTINUE | {"attempt_index": 2, "incarnation": 3}))
    assert reply.rows == ("p7_g2/call-1", "p7_g2-a2/call-2", "p7_g2-a2/call-3")


async def test_a_rollout_survives_three_saves_and_crashes_in_a_row(tmp_path):
    whole = await GymHarness(tmp_path).run()
    world, start = GymHarness(tmp_path), {}
    for number in (1, 2, 3):
        _, snapshot, saved = await saved_at_call_2(world, fence(9, number), **start)
        line = saved["agent"].continuations[0]
        assert line.last_committed_model_call_id == f"call-{number}"
        world = GymHarness(tmp_path)
        await restore_servers(world, snapshot, saved, incarnation=number + 1)
        start = {
            "attempt_index": number, "incarnation": number + 1, "expect": "continuation",
            "expect_call": f"call-{number}",
        }  # fmt: skip
    reply = await world.run(**start)
    assert reply.result == whole.result
    assert reply.rows == ("p7_g2/call-1", "p7_g2-a1/call-2", "p7_g2-a2/call-3")


async def test_a_result_is_the_same_before_and_after_a_restore(tmp_path):
    """JSON has no tuples and only string keys. The first reply already shows this conversion."""

    async def loop(task, http):
        return {"scores": (1, 2), "turns": {3: "x"}}

    world = GymHarness(tmp_path, loop)
    reply = await world.run()
    assert reply.result == {"scores": [1, 2], "turns": {"3": "x"}}
    snapshot, saved = await world.save(fence(1))
    world = GymHarness(tmp_path, loop)
    await restore_servers(world, snapshot, saved)
    again = await world.run(attempt_index=1, incarnation=2, expect="finished", lineage=0)
    assert (again.result, again.result_digest) == (reply.result, reply.result_digest)


async def test_finished_results_are_part_of_the_snapshot(tmp_path):
    world = GymHarness(tmp_path)
    reply = await world.run()
    snapshot, saved = await world.save(fence(1))
    assert saved["agent"].finished == (wire.ResultRef("p7_g2", 0, reply.result_digest),)
    world = GymHarness(tmp_path)
    await restore_servers(world, snapshot, saved)
    again = await world.run(attempt_index=1, incarnation=2, expect="finished", lineage=0)
    assert (again.result, again.rows, again.attempt_index) == (reply.result, reply.rows, 1)
    assert world.upstream.asked == []
    done = wire.ResultRef("p7_g2", 0, reply.result_digest)  # This ACK was due before the crash.
    await world.ask("agent", wire.ACKNOWLEDGE, wire.Acknowledge(incarnation=2, results=(done,)))
    assert code(await world.start(attempt_index=1, incarnation=2)) == (409, wire.STALE_ATTEMPT)


async def test_discard_removes_a_rollout_from_the_staged_state(tmp_path):
    _, snapshot, saved = await saved_at_call_2(GymHarness(tmp_path), fence(1))
    world, by = GymHarness(tmp_path), fence(1, 2)
    await world.stage(by, snapshot, saved)
    for kind in world.servers:
        await world.ask(kind, "discard", wire.Discard(fence=by, rollouts=("p7_g2",), **TIMED))
    await world.release(by)
    assert code(await world.start(**CONTINUE)) == (409, wire.NO_CONTINUATION)
    assert world.counter.counts == {}
    assert (await world.run(attempt_index=1, incarnation=2)).replayed == 0


@pytest.mark.parametrize("kind", ["agent", "policy", "resource"])
async def test_a_damaged_part_is_refused_entirely(tmp_path, kind):
    _, snapshot, saved = await saved_at_call_2(GymHarness(tmp_path), fence(1))
    entry = next(file for file in saved[kind].files if file.size_bytes)
    path = tmp_path / snapshot / entry.path
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    world, by = GymHarness(tmp_path), fence(1, 2)
    await world.ask(kind, "fence", wire.FenceOff(fence=by, lease_s=60, **TIMED))
    await world.ask(kind, "drain", drain(by))
    message = wire.Stage(fence=by, snapshot=snapshot, files=saved[kind].files, **TIMED)
    answer = await send(world.clients[kind], "restore", message)
    assert code(answer) == (409, wire.BAD_STATE)
    assert entry.path in answer.json()["error"]["detail"]
    assert world.servers[kind].gate.phase == "fenced"
    assert world.servers[kind].live_runs() == 0


async def test_a_start_without_a_snapshot_closes_live_runs(tmp_path):
    world = GymHarness(tmp_path)
    world.upstream.open.clear()
    task = world.start()
    await until(lambda: world.upstream.asked)
    by = fence(1, 2)
    staging = asyncio.create_task(world.stage(by, "", NOTHING))
    await until(lambda: world.agent.gate.closed)
    world.upstream.open.set()
    await staging
    await world.release(by)
    assert code(await task) == (409, wire.STALE_ATTEMPT)
    assert (await world.run(incarnation=2)).error is None


NOTHING = {kind: wire.Report(phase="") for kind in ("policy", "agent", "resource")}


async def test_a_failed_model_call_does_not_affect_concurrent_ones(tmp_path):
    """A failed call leaves a gap in the call numbers and has no other effect."""

    async def loop(task, http):
        asked = [
            http.post("http://policy/v1/chat/completions", json=ASK | {"n": n}) for n in range(3)
        ]
        replies = await asyncio.gather(*asked)
        last = await http.post("http://policy/v1/chat/completions", json=ASK)
        return sorted(reply.status_code for reply in (*replies, last))

    world = GymHarness(tmp_path, loop)
    world.upstream.fail = [503]
    reply = await world.run()
    assert reply.result == [200, 200, 200, 503]
    assert (reply.turns, len(reply.rows)) == (3, 3)


async def test_a_release_after_an_abort_lets_all_runs_continue(tmp_path):
    world = GymHarness(tmp_path)
    tasks = [world.start(f"p1_g{n}") for n in range(8)]
    await until(lambda: len(world.upstream.asked) >= 4)
    await world.close(fence(1))
    assert report(await send(world.clients["agent"], "status", drain(fence(1)))).quiet
    await world.release(fence(1))
    assert [(await task).status_code for task in tasks] == [200] * 8


def test_the_policy_must_be_one_of_the_servers(tmp_path):
    from quiesce.servers.agent.server import AgentServer

    with pytest.raises(ValueError, match="not one of the servers"):
        AgentServer("a", None, {"tools": "http://t"}, tmp_path, "token")


async def test_an_unknown_server_name_raises_a_connect_error_in_the_loop(tmp_path):
    async def loop(task, http):
        await http.get("http://judge/score")

    reply = await GymHarness(tmp_path, loop).run()
    assert (
        reply.error
        == "ConnectError: this agent server knows no server 'judge' (known: policy, tools)"
    )


async def test_a_result_may_contain_lone_surrogates(tmp_path):
    async def loop(task, http):
        return {"said": "\ud800"}

    assert (await GymHarness(tmp_path, loop).run()).result == {"said": "\ud800"}


async def test_lifespan_closes_the_connections(tmp_path):
    world, sent = GymHarness(tmp_path), []
    for server in (world.agent, world.policy):
        events = iter([{"type": "lifespan.startup"}, {"type": "lifespan.shutdown"}])

        async def receive(events=events):
            return next(events)

        async def remember(message):
            sent.append(message["type"])

        await server.app({"type": "lifespan"}, receive, remember)
    assert sent == ["lifespan.startup.complete", "lifespan.shutdown.complete"] * 2
    assert world.policy._upstream.client.is_closed


async def test_a_hung_tool_blocks_the_loop_no_longer_than_the_loops_own_timeout(
    tmp_path, no_pauses, monkeypatch
):
    """The second call is queued behind a call that the loop has cancelled."""
    monkeypatch.setattr("quiesce.servers.agent.calls.MAX_QUEUED_S", 0.0)

    async def loop(task, http):
        first = asyncio.create_task(http.post("http://tools/add", json={"n": 1}))
        await until(lambda: "resource" in places_in_flight(worlds[0]))
        first.cancel()
        with pytest.raises(httpx.PoolTimeout, match="earlier call to tools"):
            await http.post("http://tools/add", json={"n": 2}, timeout=0.001)
        worlds[0].counter.open.set()
        return (await http.post("http://tools/add", json={"n": 3})).json()["count"]

    worlds: list[GymHarness] = []

    worlds.append(GymHarness(tmp_path, loop))
    worlds[0].counter.open.clear()
    assert (await worlds[0].run()).result == 4
