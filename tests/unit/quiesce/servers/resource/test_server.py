"""The resource server: one effect per request, revisions, uncertain sessions, freezing (H7)."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import httpx
import pytest
from starlette.responses import Response

from quiesce.participants.gym.protocol import ends, recovery, wire
from quiesce.servers.resource.server import ResourceServer
from quiesce.servers.resource.sessions import MAX_ANSWERS
from quiesce.storage.format.names import snapshot_name
from quiesce.storage.parts.log import SMALL_BYTES
from quiesce.storage.parts.part import SavedFolder
from tests.gym_world import (
    TIMED,
    TOKEN,
    GymHarness,
    code,
    commit,
    control,
    drain,
    fence,
    folder_of,
    prepare,
    release,
    send,
    settle,
    stage,
    until,
)
from tests.harness.resource import ResourceHarness


def run(root: Any, main: Any, **options: Any) -> None:
    asyncio.run(main(ResourceHarness(root, **options)))


def test_a_repeated_request_is_applied_once(tmp_path):
    async def main(tools):
        first = await tools.call("r1", 0)
        again = await tools.call("r1", 0)
        assert (first.json(), first.headers[wire.REVISION]) == ({"count": 1}, "1")
        assert (again.json(), again.headers[wire.REVISION]) == ({"count": 1}, "1")
        assert code(await tools.call("r1", 0, n=5)) == (409, wire.CONFLICT)
        assert len(tools.tool.applied) == 1

    run(tmp_path, main)


def test_a_repeat_of_a_request_in_flight_waits_for_its_response(tmp_path):
    async def main(tools):
        tools.tool.open.clear()
        first = asyncio.create_task(tools.call("r1", 0))
        await until(lambda: tools.server.blockers() == ["p7_g2"])
        first.cancel()  # The mutation continues although its caller has disconnected.
        second = asyncio.create_task(tools.call("r1", 0))
        tools.tool.open.set()
        assert (await second).json() == {"count": 1}
        assert len(tools.tool.applied) == 1
        assert not tools.server._sessions.entries["p7_g2"].uncertain

    run(tmp_path, main)


def test_a_disconnecting_caller_does_not_interrupt_a_mutation(tmp_path):
    async def main(tools):
        began, go, handlers = asyncio.Event(), asyncio.Event(), []

        async def app(scope, receive, send):
            handlers.append(scope["path"])
            began.set()
            await go.wait()
            await Response("done")(scope, receive, send)

        server = ResourceServer("tools", app, tools.tool, root=tmp_path, token=TOKEN)
        tools.client = control(server)
        # Like some servers, this transport cancels the app when the caller disconnects.
        tools.client._transport = httpx.ASGITransport(server.app)
        caller = asyncio.create_task(tools.call("r1", 0))
        await began.wait()
        caller.cancel()
        await settle()
        go.set()
        assert (await tools.call("r1", 0)).text == "done"
        assert handlers == ["/add"]

    run(tmp_path, main)


def test_a_request_queued_behind_a_newer_run_is_stale(tmp_path):
    async def main(tools):
        tools.tool.open.clear()
        first = asyncio.create_task(tools.call("r1", 0))
        await until(lambda: tools.server.blockers())
        newer = asyncio.create_task(tools.call("r2", 1, run="1.1"))
        await settle()
        older = asyncio.create_task(tools.call("r3"))
        await settle()
        tools.tool.open.set()
        assert (await first).status_code == (await newer).status_code == 200
        assert code(await older) == (409, wire.STALE_ATTEMPT)
        assert len(tools.tool.applied) == 2

    run(tmp_path, main)


def test_callers_of_older_incarnations_are_stale(tmp_path):
    """This includes callers that the server does not know, whose rollout was not restored (R4)."""

    async def main(tools):
        by = fence(1, incarnation=4)
        await tools.control("fence", wire.FenceOff(fence=by, lease_s=60, **TIMED))
        assert (await tools.control("drain", drain(by))).quiet
        await tools.control("restore", stage(by, "", ()))
        await tools.control("resume", release(by))
        assert code(await tools.call("r1", 0, run="3.0")) == (409, wire.STALE_ATTEMPT)
        assert tools.tool.applied == []
        assert (await tools.call("r1", 0, run="4.0")).status_code == 200

    run(tmp_path, main)


def test_a_request_that_expects_another_revision_is_refused(tmp_path):
    async def main(tools):
        await tools.call("r1", 0)
        for expected in (0, 2):
            answer = await tools.call("r2", expected)
            assert code(answer) == (409, wire.REVISION_MISMATCH)
        assert (await tools.call("r2", 1)).headers[wire.REVISION] == "2"
        assert (await tools.call("r3")).status_code == 200  # This expects no particular revision.
        assert tools.tool.counts == {"p7_g2": 3}

    run(tmp_path, main)


def test_a_request_that_expects_another_history_at_the_same_revision_is_refused(tmp_path):
    async def main(tools):
        chain = (await tools.call("r1", 0)).headers[recovery.CHAIN]
        assert code(await tools.call("r2", 1, headers={recovery.EXPECT_CHAIN: "other"})) == (
            409,
            wire.REVISION_MISMATCH,
        )
        assert (await tools.call("r2", 1, headers={recovery.EXPECT_CHAIN: chain})).json() == {
            "count": 2
        }

    run(tmp_path, main)


def test_reads_change_nothing_and_need_no_request_id(tmp_path):
    async def main(tools):
        await tools.call("r1", 0)
        answer = await tools.call("", path="/look")
        assert (answer.json(), answer.headers[wire.REVISION]) == ({"count": 1}, "1")
        assert (await tools.call("r2", 1)).status_code == 200

    run(tmp_path, main, reads={"/look"})


def test_a_read_that_expects_another_revision_is_refused(tmp_path):
    """Otherwise a restarted server would respond from an empty session."""

    async def main(tools):
        assert code(await tools.call("", 3, path="/look")) == (409, wire.REVISION_MISMATCH)
        await tools.call("r1", 0)
        assert code(await tools.call("", 0, path="/look")) == (409, wire.REVISION_MISMATCH)
        assert (await tools.call("", 1, path="/look")).json() == {"count": 1}

    run(tmp_path, main, reads={"/look"})


def test_the_number_of_recorded_responses_is_bounded(tmp_path):
    async def main(tools):
        for n in range(3):
            await tools.call(f"r{n}", n)
        assert list(tools.server._sessions.entries["p7_g2"].answers) == [
            "r2"
        ]  # The caller has already received the other responses.
        answers = tools.server._sessions.entries["p7_g2"].answers
        for n in range(MAX_ANSWERS + 5):
            tools.server._sessions.entries["p7_g2"].record(f"x{n}", next(iter(answers.values())))
        assert len(answers) == MAX_ANSWERS

    run(tmp_path, main)


def test_a_newer_history_drops_the_session(tmp_path):
    async def main(tools):
        await tools.call("r1", 0)
        assert (await tools.call("r2", 1, run="1.1")).json() == {"count": 2}
        assert code(await tools.call("r3", 2)) == (409, wire.STALE_ATTEMPT)
        over = await tools.call("r1", 0, run="1.2", lineage=2)  # The request id is reused.
        assert (over.json(), over.headers[wire.REVISION]) == ({"count": 1}, "1")
        assert code(await tools.call("r4", 1, run="1.3", lineage=0)) == (409, wire.STALE_ATTEMPT)
        # A new controller that started without a restore does not know this history.
        assert (await tools.call("r1", 0, run="3.0")).json() == {"count": 1}

    run(tmp_path, main)


def test_a_new_session_drops_state_left_by_an_earlier_process(tmp_path):
    """A tool whose database is a file still has the changes made since the snapshot."""

    async def main(tools):
        tools.tool.counts["p7_g2"] = 5
        assert (await tools.call("r1", 0)).json() == {"count": 1}

    run(tmp_path, main)


OUTAGE = Response(status_code=500, headers={ends.HEADER: ends.TOOL_SERVER})


def test_a_mutation_that_an_outage_interrupted_is_never_exported(tmp_path):
    async def main(tools):
        await tools.call("r1", 0, rollout="p8")
        tools.server.inner = OUTAGE
        broken = await tools.call("r1", 0, path="/break")
        assert broken.status_code == 500
        # The repeated request is not applied again.
        assert (await tools.call("r1", 0, path="/break")).status_code == 500
        by = fence(1)
        await tools.held(by)
        report = await tools.commit(by)
        assert report.restarts == (wire.Restart("p7_g2", wire.UNCERTAIN),)
        assert report.revisions == {"p8": 1}

    run(tmp_path, main)


def test_with_shared_state_a_failed_mutation_makes_the_commit_fail(tmp_path):
    async def main(tools):
        tools.server.inner = OUTAGE
        await tools.call("r1", 0, path="/break")
        by = fence(1)
        await tools.held(by)
        answer = await send(tools.client, "commit", commit(by))
        assert code(answer) == (409, wire.UNCERTAIN)

    run(tmp_path, main, isolation="shared")


@pytest.mark.parametrize(("isolation", "quiet"), [("per_session", True), ("shared", False)])
def test_with_shared_state_a_straggler_cannot_be_left_out(tmp_path, isolation, quiet):
    async def main(tools):
        tools.tool.open.clear()
        call = asyncio.create_task(tools.call("r1", 0))
        await until(lambda: tools.server.blockers())
        by = fence(1)
        await tools.control("prepare", prepare(by, timeout_s=0.0, straggler="start_over"))
        report = await tools.control("drain", drain(by, timeout_s=0.0))
        assert report.quiet == quiet
        tools.tool.open.set()
        assert (await call).status_code == 200
        assert (await tools.control("drain", drain(by))).quiet
        assert (await tools.commit(by)).revisions == {"p7_g2": 1}

    run(tmp_path, main, isolation=isolation)


def test_without_a_codec_everything_starts_over(tmp_path):
    async def main(tools):
        assert (await tools.call("r1", 0)).headers[wire.REVISION] == "1"
        by = fence(1)
        await tools.held(by)
        report = await tools.commit(by)
        assert report.restarts == (wire.Restart("p7_g2", wire.RESTART_ONLY),)
        assert tools.server.capabilities().mode == "restart_only"

    run(tmp_path, main, codec=None)


def test_a_stateless_server_has_no_revisions(tmp_path):
    async def main(tools):
        answer = await tools.call("", None)
        assert (answer.status_code, wire.REVISION in answer.headers) == (200, False)
        by = fence(1)
        await tools.held(by)
        report = await tools.commit(by)
        assert (report.restarts, report.revisions) == ((), {})

    run(tmp_path, main, codec=None, mode="stateless")


@pytest.mark.parametrize("wrong", [{"mode": "stateless"}, {"codec": None, "mode": "export"}])
def test_mode_and_codec_must_be_consistent(tmp_path, wrong):
    with pytest.raises(ValueError, match=r"'export' .* codec"):
        GymHarness(tmp_path, **wrong)


def test_a_closed_server_lets_calls_pass_until_it_freezes(tmp_path):
    """A turn in flight could not finish without these calls (H7)."""

    async def main(tools):
        by = fence(1)
        await tools.control("prepare", prepare(by))
        assert (await tools.call("r1", 0)).status_code == 200
        assert (await tools.client.post("/add", json={"n": 1})).json() == {"count": 1}
        assert (await tools.control("drain", drain(by))).quiet
        late = asyncio.create_task(tools.call("r2", 1))
        await settle()
        assert not late.done()
        assert tools.tool.counts["p7_g2"] == 1
        await tools.control("resume", release(by))
        assert (await late).json() == {"count": 2}

    run(tmp_path, main)


@pytest.mark.parametrize("isolation", ["per_session", "shared"])
def test_callers_without_a_rollout_wait_only_where_state_is_shared(tmp_path, isolation):
    """The caller may be a tool whose own server cannot drain until it gets the response (H7)."""

    async def main(tools):
        by = fence(1)
        await tools.held(by)
        stock = asyncio.create_task(tools.client.post("/add", json={"n": 1}))
        await settle()
        assert stock.done() == (isolation == "per_session")
        assert not (await tools.commit(by)).moved
        await tools.control("resume", release(by))
        assert (await stock).json() == {"count": 1}

    run(tmp_path, main, isolation=isolation)


def test_a_queued_call_does_not_start_during_a_hold(tmp_path):
    """The call was queued behind another call of its rollout when the server froze (H7)."""

    async def main(tools):
        tools.tool.open.clear()
        first = asyncio.create_task(tools.call("r1", 0))
        await until(lambda: tools.server.blockers())
        second = asyncio.create_task(tools.call("r2", 1))
        await settle()
        by = fence(1)
        await tools.control("prepare", prepare(by))
        assert not (await tools.control("drain", drain(by, timeout_s=0.0))).quiet
        tools.tool.open.set()
        assert (await first).status_code == 200
        assert (await tools.control("drain", drain(by))).quiet
        await settle()
        assert (second.done(), tools.tool.counts) == (False, {"p7_g2": 1})
        await tools.control("resume", release(by))
        assert (await second).json() == {"count": 2}

    run(tmp_path, main)


def test_retiring_a_rollout_waits_for_the_hold_to_end(tmp_path):
    """Everything that a save in progress refers to must still exist at its commit (H9)."""

    async def main(tools):
        await tools.call("r1", 0)
        by = fence(1)
        await tools.held(by)
        retiring = asyncio.create_task(
            send(tools.client, wire.RETIRE, wire.Retire(incarnation=1, rollouts=("p7_g2",)))
        )
        await settle()
        assert (retiring.done(), tools.tool.counts) == (False, {"p7_g2": 1})
        await tools.control("resume", release(by))
        assert (await retiring).status_code == 200
        assert tools.tool.counts == {}

    run(tmp_path, main)


@pytest.mark.parametrize("isolation", ["per_session", "shared"])
def test_drain_waits_for_calls_that_may_change_what_is_saved(tmp_path, isolation):
    async def main(tools):
        tools.tool.open.clear()
        call = asyncio.create_task(tools.call("r1", 0))
        stock = asyncio.create_task(tools.client.post("/add", json={"n": 1}))
        await until(lambda: tools.server._calls.in_flight and tools.server._calls_without_rollout)
        by = fence(1)
        await tools.control("prepare", prepare(by))
        report = await tools.control("drain", drain(by, timeout_s=0.0))
        others = ("calls without a rollout",) * (isolation == "shared")
        assert report.blockers == ("p7_g2", *others)
        tools.tool.open.set()
        assert (await tools.control("drain", drain(by))).quiet
        assert (await call).status_code == (await stock).status_code == 200

    run(tmp_path, main, isolation=isolation)


@pytest.mark.parametrize("mode", ["stateless", "restart_only"])
def test_a_server_that_saves_nothing_drains_without_waiting_for_calls(tmp_path, mode):
    async def main(tools):
        tools.tool.open.clear()
        call = asyncio.create_task(tools.call("r1", 0))
        await settle()
        by = fence(1)
        await tools.held(by)
        tools.tool.open.set()
        assert (await call).status_code == 200
        report = await tools.commit(by)
        assert (report.moved, report.revisions) == (False, {})
        restarts = {restart.rollout_id for restart in report.restarts}
        assert restarts == ({"p7_g2"} if mode == "restart_only" else set())

    run(tmp_path, main, codec=None, mode=mode)


def test_a_session_is_saved_again_while_a_call_without_a_rollout_is_in_flight(tmp_path):
    """The call may come from another server's tool, acting for a turn of this rollout."""

    async def main(tools):
        # The state must be large, because a small one is written by every save anyway.
        counts, much = tools.tool.counts, "x" * 2 * SMALL_BYTES
        tools.tool.export_session = lambda rollout: {"count": counts[rollout], "much": much}
        await tools.call("r1", 0)
        tools.tool.open.clear()
        stock = asyncio.create_task(tools.client.post("/add", json={"n": 1}))
        await until(lambda: tools.server._calls_without_rollout)
        for number, count in enumerate((5, 6), start=1):
            counts["p7_g2"] = count
            by = fence(number)
            await tools.held(by)
            files = (await tools.commit(by)).files
            snapshot = (tmp_path / folder_of(by)).rename(tmp_path / snapshot_name(by)).name
            (saved,) = SavedFolder(tmp_path, snapshot, "gym/resource/tools", files).records(
                "sessions"
            )
            assert saved["state"]["count"] == count
            await tools.control("resume", release(by))
        tools.tool.open.set()
        await stock

    run(tmp_path, main)


def test_sessions_and_recorded_responses_are_restored(tmp_path):
    async def main(tools):
        await tools.call("r1", 0, n=4)
        by = fence(1)
        await tools.held(by)
        report = await tools.commit(by)
        assert report.revisions == {"p7_g2": 1}
        (tmp_path / folder_of(by)).rename(tmp_path / "snapshot_000001-000001")

        new, by = ResourceHarness(tmp_path), fence(1, 2)
        await new.control("fence", wire.FenceOff(fence=by, lease_s=60, **TIMED))
        await new.control("drain", drain(by))
        staged = await new.control("restore", stage(by, "snapshot_000001-000001", report.files))
        assert staged.revisions == {"p7_g2": 1}
        assert new.tool.counts == {}  # The session is only staged so far (R1).
        await new.control("resume", release(by))
        assert new.tool.counts == {"p7_g2": 4}
        again = await new.call("r1", 0, n=4, run="2.1")
        assert (again.json(), new.tool.applied) == ({"count": 4}, [])
        assert (await new.call("r2", 1, run="2.1")).json() == {"count": 5}
        assert code(await new.call("r2", 1, run="1.0")) == (409, wire.STALE_ATTEMPT)

    run(tmp_path, main)


def test_an_export_is_a_copy(tmp_path):
    async def main(tools):
        live = {"count": [1]}
        tools.tool.export_session = lambda rollout_id: live
        await tools.call("r1", 0)
        by = fence(1)
        await tools.held(by)
        export = tools.server.export(None)
        (rollout,) = export.records["sessions"].versions.entries
        _, line = export.records["sessions"].line(rollout)
        live["count"].append(2)
        assert json.loads(line)["state"] == {"count": [1]}

    run(tmp_path, main)


@pytest.mark.parametrize("state", [float("nan"), {1, 2}, object(), {1: 2, "1": 3}])
def test_a_rollout_is_left_out_if_its_exported_state_is_not_json(tmp_path, caplog, state):
    async def main(tools):
        tools.tool.export_session = lambda rollout_id: {"boards": [state]}
        await tools.call("r1", 0)
        by = fence(1)
        await tools.held(by)
        report = await tools.commit(by)
        assert report.restarts == (wire.Restart("p7_g2", wire.BAD_STATE),)
        assert "export_session('p7_g2')" in caplog.text
        assert "state: boards[0]" in caplog.text
        await tools.control("resume", release(by))

    run(tmp_path, main)


def test_a_missing_or_overlong_request_id_is_rejected(tmp_path):
    async def main(tools):
        assert code(await tools.call("")) == (400, wire.BAD_REQUEST)
        assert code(await tools.call("x" * 201)) == (400, wire.BAD_REQUEST)
        assert tools.tool.applied == []

    run(tmp_path, main)


async def test_lifespan_events_go_to_the_wrapped_app(tmp_path):
    seen = []

    async def app(scope, receive, send):
        seen.append(scope["type"])

    server = ResourceServer("tools", app, root=tmp_path, token=TOKEN)
    await server.app({"type": "lifespan"}, None, None)
    assert seen == ["lifespan"]
