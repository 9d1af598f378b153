"""The policy model server: the ledger, capture rows, refusals and held replies (H5, H7)."""

from __future__ import annotations

import asyncio
from typing import Any

import httpx
import pytest

from quiesce.models.apis.chat import API
from quiesce.participants.gym.protocol import wire
from tests.gym_world import (
    TIMED,
    code,
    commit,
    drain,
    fence,
    folder_of,
    lines,
    prepare,
    release,
    send,
    settle,
    stage,
    until,
)
from tests.unit.quiesce.servers.policy.support import PATH, Policy, ask, mark


def run(root: Any, main: Any) -> None:
    asyncio.run(main(Policy(root)))


# -- the ledger -------------------------------------------------------------------------------


def test_a_repeated_call_gets_the_recorded_or_in_flight_response(tmp_path):
    async def main(policy):
        policy.upstream.open.clear()
        first, second = policy.start(1), policy.start(1)
        await until(lambda: policy.upstream.asked)
        first.cancel()  # The caller disconnects, but the call continues.
        policy.upstream.open.set()
        answer = await second
        assert answer.json() == (await policy.call(1)).json()
        assert answer.headers[wire.ROW] == "p7_g2/call-1"
        assert len(policy.upstream.asked) == len(policy.rows) == 1

    run(tmp_path, main)


def test_another_body_for_the_same_call_is_a_conflict(tmp_path):
    async def main(policy):
        await policy.call(1)
        assert code(await policy.call(1, "other")) == (409, wire.CONFLICT)
        assert len(policy.upstream.asked) == 1

    run(tmp_path, main)


@pytest.mark.parametrize("first", [{}, {wire.DIGEST: "hello"}], ids=["hashed", "given"])
def test_a_repeat_is_recognized_by_its_callers_digest_or_by_its_body(tmp_path, first):
    async def main(policy):
        await policy.client.post(PATH, json=ask("hello"), headers=mark(1) | first)
        for text, status in ("hello", 200), ("other", 409):
            headers = mark(1) | {wire.DIGEST: text}
            response = await policy.client.post(PATH, json=ask(text), headers=headers)
            assert response.status_code == status
        assert len(policy.upstream.asked) == 1

    run(tmp_path, main)


def test_the_row_is_in_the_sink_before_the_reply_is_sent(tmp_path):
    async def main(policy):
        policy.world.sink.open.clear()
        call = policy.start(1)
        await until(lambda: policy.server.blockers() == ["p7_g2/call-1"])
        await until(lambda: policy.upstream.asked)
        await settle()
        assert not call.done()
        policy.world.sink.open.set()
        assert (await call).status_code == 200
        assert policy.rows["p7_g2/call-1"] == {
            "prompt_token_ids": [], "prompt_lengths": [0], "token_ids": [7], "choice_lengths": [1],
            "logprobs": [-0.5], "nonfinite_at": [], "nonfinite": "", "missing": "prompt_token_ids",
            "policy_version": 3, "prompt_chars": 5, "completion_chars": 14,
            "min_policy_version": 3, "span_versions": [3], "span_lengths": [1], "incarnation": 1,
            "finish_reason": "", "routed_experts": "[null]", "image_ids": "", "new_images": "{}",
            "fields": "{}", "model": "", "sampling": "{}", "logprobs_mode": "",
        }  # fmt: skip

    run(tmp_path, main)


def test_a_call_fails_if_its_row_cannot_be_written(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("quiesce.servers.policy.capture.ROW_PAUSES_S", (0.0, None))

    async def main(policy):
        tries = []

        async def full(key, row):
            tries.append(key)
            raise OSError("no space left")

        put, policy.world.sink.put = policy.world.sink.put, full
        assert code(await policy.call(1)) == (500, wire.IO_ERROR)
        assert tries == ["p7_g2/call-1"] * 2
        assert code(await policy.call(1)) == (500, wire.IO_ERROR)
        assert caplog.text.count("no space left") == 1, "its log says why, once"
        policy.world.sink.put = put
        assert (await policy.call(1)).status_code == 200  # Nothing was recorded, so it is resent.

    run(tmp_path, main)


@pytest.mark.parametrize("status", [400, 429, 500, 503])
def test_upstream_errors_pass_through_and_are_not_recorded(tmp_path, status):
    async def main(policy):
        # Some statuses make the policy server resend the request.
        policy.upstream.fail = [status] * (len(API.asks) + 1)
        answer = await policy.call(1)
        policy.upstream.fail = []
        assert (answer.status_code, answer.json()) == (status, {"error": "as told"})
        assert wire.ROW not in answer.headers
        assert policy.rows == {}
        assert (await policy.call(1)).status_code == 200

    run(tmp_path, main)


def test_an_unreachable_upstream_gives_502(tmp_path):
    async def main(policy):
        async def down(request):
            raise httpx.ConnectError("refused")

        policy.server._upstream._transport = httpx.MockTransport(down)
        assert code(await policy.call(1)) == (502, "upstream_unreachable")
        plain = await policy.client.post(PATH, json=ask())
        assert code(plain) == (502, "upstream_unreachable")
        assert policy.server.blockers() == []

    run(tmp_path, main)


def test_a_call_that_follows_an_unknown_call_is_refused_as_lineage_lost(tmp_path):
    async def main(policy):
        assert code(await policy.call(3, after=2)) == (409, wire.LINEAGE_LOST)
        await policy.call(1)
        await policy.call(2, after=1)
        assert code(await policy.call(9, after=7)) == (409, wire.LINEAGE_LOST)
        assert len(policy.upstream.asked) == 2

    run(tmp_path, main)


def test_a_reply_is_dropped_once_the_caller_has_confirmed_it(tmp_path):
    async def main(policy):
        await policy.call(1)
        await policy.call(2, after=1)
        calls = policy.server._ledgers.entries["p7_g2"].calls
        assert (calls[1].task, calls[2].task is None) == (None, False)
        assert code(await policy.call(1)) == (409, wire.CONFLICT)
        assert (await policy.call(2, after=1)).status_code == 200

    run(tmp_path, main)


def test_a_newer_run_or_history_supersedes_the_older_one(tmp_path):
    async def main(policy):
        await policy.call(1)
        assert (await policy.call(2, run="1.1", after=1)).headers[wire.ROW] == "p7_g2-a1/call-2"
        assert code(await policy.call(2, after=1)) == (409, wire.STALE_ATTEMPT)
        started_over = await policy.call(1, run="1.2", lineage=2)
        assert started_over.headers[wire.ROW] == "p7_g2-a2/call-1"
        assert set(policy.server._ledgers.entries["p7_g2"].calls) == {1}
        assert code(await policy.call(3, run="1.2", lineage=1)) == (409, wire.STALE_ATTEMPT)
        # A new controller that did not restore knows nothing of this history.
        assert (await policy.call(1, "anew", run="3.0")).status_code == 200

    run(tmp_path, main)


def test_callers_of_older_incarnations_are_stale(tmp_path):
    """This includes callers that the server does not know, whose rollout was not restored (R4)."""

    async def main(policy):
        by = fence(1, incarnation=4)
        await policy.control("fence", wire.FenceOff(fence=by, lease_s=60, **TIMED))
        assert (await policy.control("drain", drain(by))).quiet
        await policy.control("restore", stage(by, "", ()))
        await policy.control("resume", release(by))
        assert code(await policy.call(1, run="3.0")) == (409, wire.STALE_ATTEMPT)
        assert policy.upstream.asked == []
        assert (await policy.call(1, run="4.0")).status_code == 200

    run(tmp_path, main)


@pytest.mark.parametrize(
    "wrong",
    [
        {wire.ROLLOUT: "../x"},
        {wire.ROLLOUT: ""},
        {wire.RUN: "1"},
        {wire.RUN: "-1.0"},
        {wire.RUN: "1.²"},
        {wire.LINEAGE: "x"},
        {wire.LINEAGE: "5"},
        {wire.CALL: "call-x"},
        {wire.CALL: "7"},
        {wire.AFTER: "call-"},
    ],
)
def test_bad_headers_are_400(tmp_path, wrong):
    async def main(policy):
        headers = {k: v.encode() for k, v in (mark(1) | wrong).items()}
        answer = await policy.client.post(PATH, json=ask(), headers=headers)
        assert code(answer) == (400, wire.BAD_REQUEST)
        assert policy.upstream.asked == []

    run(tmp_path, main)


# -- closed -----------------------------------------------------------------------------------


def test_a_closed_server_refuses_rollout_calls_but_serves_unmarked_ones(tmp_path):
    """An unmarked caller may be a judge that a turn in flight is waiting for (H7)."""

    async def main(policy):
        by = fence(1)
        await policy.control("prepare", prepare(by))
        assert code(await policy.call(1)) == (409, wire.PARKED)
        policy.upstream.open.clear()
        stock = asyncio.create_task(policy.client.post(PATH, json=ask("stock")))
        await until(lambda: policy.upstream.asked)
        assert (await policy.control("drain", drain(by))).quiet
        policy.upstream.open.set()
        assert (await stock).status_code == 200
        assert policy.server.gate.drained

    run(tmp_path, main)


def test_drain_calls_waits_for_calls_in_flight(tmp_path):
    async def main(policy):
        policy.upstream.open.clear()
        call = policy.start(1)
        await until(lambda: policy.upstream.asked)
        by = fence(1)
        await policy.control("prepare", prepare(by))
        report = await policy.control("drain", drain(by, timeout_s=0.0))
        (blocker,) = report.blockers
        assert blocker.startswith("the model server http://model has not answered ")
        policy.upstream.open.set()
        assert (await policy.control("drain", drain(by))).quiet
        assert (await call).status_code == 200  # The reply is delivered while the gate is closing.
        assert code(await policy.call(1)) == (409, wire.PARKED)  # The hold refuses a repeat.

    run(tmp_path, main)


def test_drain_none_holds_back_row_and_reply_until_the_release(tmp_path):
    async def main(policy):
        policy.upstream.open.clear()
        call = policy.start(1)
        await until(lambda: policy.upstream.asked)
        by = fence(1)
        await policy.control("prepare", prepare(by, drain="none"))
        assert (await policy.control("drain", drain(by))).quiet
        policy.upstream.open.set()
        await settle()
        assert (call.done(), policy.rows) == (False, {})
        renew = wire.Renew(fence=by, lease_s=60, **TIMED)
        assert not (await policy.control("renew", renew)).moved
        await policy.control("resume", release(by))
        assert (await call).status_code == 200
        assert set(policy.rows) == {"p7_g2/call-1"}

    run(tmp_path, main)


def test_drain_none_waits_for_a_row_that_is_being_written(tmp_path):
    async def main(policy):
        policy.world.sink.open.clear()
        call = policy.start(1)
        await until(
            lambda: (
                "p7_g2" in policy.server._ledgers.entries
                and policy.server._ledgers.entries["p7_g2"].calls[1].waiting_for == "row"
            )
        )
        by = fence(1)
        await policy.control("prepare", prepare(by, drain="none"))
        assert not (await policy.control("drain", drain(by, timeout_s=0.0))).quiet
        policy.world.sink.open.set()
        assert (await policy.control("drain", drain(by))).quiet
        assert (await call).status_code == 200

    run(tmp_path, main)


def test_a_retire_waits_until_the_hold_is_released(tmp_path):
    """Everything that a save in progress refers to must still exist when it commits (H9)."""

    async def main(policy):
        await policy.call(1)
        by = fence(1)
        await policy.control("prepare", prepare(by))
        assert (await policy.control("drain", drain(by))).quiet
        retiring = asyncio.create_task(
            send(policy.client, wire.RETIRE, wire.Retire(incarnation=1, rollouts=("p7_g2",)))
        )
        await settle()
        assert (retiring.done(), policy.server.live_runs()) == (False, 1)
        await policy.control("resume", release(by))
        assert (await retiring).status_code == 200
        assert policy.server.live_runs() == 0

    run(tmp_path, main)


# -- its part ---------------------------------------------------------------------------------


def _continuation(call: str | None, rollout: str = "p7_g2") -> wire.Continuation:
    return wire.Continuation(1, rollout, 0, rollout, call, {})


def test_only_the_turns_that_the_index_names_are_saved(tmp_path):
    async def main(policy):
        await policy.call(1)
        await policy.call(2, after=1)
        await policy.call(3, after=2)
        by = fence(1)
        await policy.control("prepare", prepare(by))
        await policy.control("drain", drain(by))
        folder = tmp_path / folder_of(by)
        folder.mkdir()
        named = (_continuation("call-2"), _continuation("call-9", "p8"), _continuation(None, "p9"))
        report = await policy.control("commit", commit(by, named))
        assert report.rows == {"p7_g2": ("p7_g2/call-1", "p7_g2/call-2")}
        assert report.restarts == (wire.Restart("p8", wire.LINEAGE_LOST),)
        assert lines(folder / "gym/policy/policy0/rows.jsonl") == [
            {"rollout_id": "p7_g2", "rows": ["p7_g2/call-1", "p7_g2/call-2"]}
        ]
        ledger = lines(folder / "gym/policy/policy0/ledger.jsonl")
        assert [call["call"] for call in ledger[0]["calls"]] == ["call-1", "call-2"]

    run(tmp_path, main)


# -- at any time -----------------------------------------------------------------------------------


def test_retire_removes_the_rollouts_ledger(tmp_path):
    async def main(policy):
        await policy.call(1)
        answer = await send(
            policy.client, wire.RETIRE, wire.Retire(incarnation=1, rollouts=("p7_g2", "p0"))
        )
        assert answer.status_code == 200
        assert policy.server.live_runs() == 0

    run(tmp_path, main)
