"""Weight updates with the real engine and the real servers, on virtual time (U2, U3, U6 to U8)."""

from __future__ import annotations

import asyncio
from typing import Any

import httpx
import pytest

from quiesce import PauseFailed, Refused, Saved
from quiesce.checks.in_process import InProcess
from quiesce.checks.virtual_time import VirtualTimeLoop
from quiesce.gym import PolicyServer
from quiesce.participants.gym.protocol import weights, wire
from quiesce.servers.policy.model_servers import PauseRoutes
from tests.gym_protocol import reply_of, status
from tests.gym_world import TIMED, TOKEN, GymHarness, code, fence, send
from tests.harness.model import TOKENS
from tests.unit.participants.gym.weight_updates import (
    CONFIG,
    LONG_S,
    WeightUpdateHarness,
)

MODES = pytest.mark.parametrize("generations", ["finish", "freeze"])


@pytest.fixture
def anyio_backend() -> Any:
    return "asyncio", {"loop_factory": VirtualTimeLoop}


@pytest.mark.parametrize(
    ("generations", "routes", "labels"),
    [
        ("finish", None, [(3, {3}), (4, {4})]),
        ("freeze", "vllm", [(-1, {3, 4}), (4, {4})]),
        ("freeze", "sglang", [(-1, {3, 4}), (4, {4})]),
    ],
)
async def test_a_call_is_labelled_with_its_policy_version_unless_it_spans_an_update(
    tmp_path, generations, routes, labels
):
    job = WeightUpdateHarness(tmp_path, routes=routes)
    run = await job.in_a_generation()
    async with job.engine.paused("weights", generations=generations) as pause:
        assert not (job.model.generating and job.model.running.is_set())
        job.model.weights = 4
        await asyncio.sleep(LONG_S)
        await pause.set_policy_version(4)
    assert (pause.lost, pause.outcome.unreleased, job.held()) == (None, {}, [])
    assert job.model.running.is_set()
    assert reply_of(await run).error is None
    assert list(job.labels()) == labels
    assert (len(job.model.requests), job.counter.applied) == (2, ["p7_g2"] * 2)
    assert isinstance(await job.engine.save(), Saved)


# -- stragglers ------------------------------------------------------------------------------------


@MODES
async def test_a_hanging_tool_does_not_block_a_weight_update(tmp_path, generations) -> None:
    job = WeightUpdateHarness(tmp_path)
    job.counter.open.clear()
    run = await job.in_a_generation()
    await asyncio.sleep(TOKENS)
    async with job.engine.paused("weights", generations=generations, timeout_s=10) as pause:
        job.counter.open.set()
        await asyncio.sleep(LONG_S)
        assert len(job.model.requests) == 1
    assert pause.lost is None
    assert reply_of(await run).turns == 2


async def test_the_pause_fails_if_a_generation_does_not_finish_in_time(tmp_path) -> None:
    job = WeightUpdateHarness(tmp_path)
    run = await job.in_a_generation()
    with pytest.raises(PauseFailed, match="the model server http://model has not answered p7_g2"):
        async with job.engine.paused("weights", timeout_s=3):
            pytest.fail("the block ran")
    assert reply_of(await run).error is None


# -- time-outs of loops ----------------------------------------------------------------------------


async def impatient(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
    asked = {"messages": [{"role": "user", "content": "hello"}]}
    async with asyncio.timeout(task.get("own_s")):
        url = "http://policy/v1/chat/completions"
        return (await http.post(url, json=asked, timeout=task.get("http_s"))).status_code


@pytest.mark.parametrize("limit", ["own_s", "http_s"])
async def test_no_loop_times_out_while_the_model_is_frozen(tmp_path, limit: str) -> None:
    job = WeightUpdateHarness(tmp_path, impatient)
    run = job.start(task={limit: TOKENS + 2})
    for held_s in (LONG_S, 5, LONG_S):
        await asyncio.sleep(2.5)
        async with job.engine.paused("weights", generations="freeze"):
            await asyncio.sleep(held_s)
    reply = reply_of(await run)
    assert (reply.result, reply.error, len(job.model.requests)) == (200, None, 1)


@pytest.mark.parametrize("limit", ["own_s", "http_s"])
async def test_a_model_that_hangs_times_out_however_often_it_is_frozen(tmp_path, limit) -> None:
    job = WeightUpdateHarness(tmp_path, impatient)
    job.model._generate = lambda *_: asyncio.Event().wait()
    run = job.start(task={limit: 10})
    for _ in range(12):
        await asyncio.sleep(2)
        async with job.engine.paused("weights", generations="freeze"):
            await asyncio.sleep(7)
    assert run.done()
    assert "Timeout" in reply_of(await run).error


async def test_an_agent_server_need_not_be_able_to_stop_clocks(tmp_path) -> None:
    job = WeightUpdateHarness(tmp_path)
    del job.agent.app.routes[weights.STOP_CLOCKS]
    async with job.engine.paused("weights", generations="freeze"):
        assert not job.model.running.is_set()


# -- the model server goes on ----------------------------------------------------------------------


async def test_the_model_server_resumes_when_the_trainers_lease_expires(tmp_path) -> None:
    job = WeightUpdateHarness(tmp_path)
    run = await job.in_a_generation()
    async with job.engine.paused("weights", generations="freeze") as pause:
        job.cut_off(*job.servers)
        await asyncio.sleep(CONFIG.lease_s - 1)
        assert not job.model.running.is_set()
        await asyncio.sleep(2)
        assert job.model.running.is_set()
        assert reply_of(await run).error is None
    assert "did not answer" in pause.lost.detail


async def test_a_newer_hold_resumes_the_model_server_before_freezing_it_again(tmp_path) -> None:
    job = WeightUpdateHarness(tmp_path)
    for number in (1, 2):
        await job.close(fence(number), drain="none")
        for _ in range(2):
            await job.ask("policy", weights.FREEZE, status(fence(number)))
    assert job.model.routes == ["/pause", "/resume", "/pause"]
    late = await send(job.clients["policy"], weights.FREEZE, status(fence(1)))
    assert code(late) == (409, wire.INVALID_PHASE)


async def test_a_failed_resume_of_the_model_server_is_reported_and_retried(tmp_path):
    job = WeightUpdateHarness(tmp_path)
    run = await job.in_a_generation()
    async with job.engine.paused("weights", generations="freeze") as pause:
        job.model.statuses["/resume"] = [503] * 200
    assert pause.outcome.unreleased == {"gym": {"policy0"}}
    assert reply_of(await run).error is None


@pytest.mark.parametrize(
    ("routes", "answer", "said"),
    [
        (None, 404, "start it with pause_routes="),
        ("vllm", 404, r"POST /pause: HTTP 404.*VLLM_SERVER_DEV_MODE"),
        ("vllm", 500, "POST /pause: HTTP 500"),
    ],
)
async def test_the_pause_fails_if_the_model_server_cannot_freeze(tmp_path, routes, answer, said):
    job = WeightUpdateHarness(tmp_path, routes=routes)
    run = await job.in_a_generation()
    job.model.statuses = {"/pause": [answer], "/resume": [404] * 100 * (answer == 404)}
    with pytest.raises(PauseFailed, match=f"policy0.*{said}") as failed:
        async with job.engine.paused("weights", generations="freeze"):
            pytest.fail("the block ran")
    assert failed.value.outcome.unreleased == {}
    assert reply_of(await run).error is None


async def test_custom_pause_routes_are_siblings_of_v1_and_carry_their_headers(tmp_path) -> None:
    job, key = WeightUpdateHarness(tmp_path), {"authorization": "Bearer admin"}
    routes = PauseRoutes("/pause_generation", "/continue_generation", {"mode": "in_place"}, key)
    policy = PolicyServer(
        "policy0", "http://model/a/v1", job.sink, tmp_path, TOKEN,
        pause_routes=routes, inner=InProcess(job.model.app),
    )  # fmt: skip
    job.network.apps["policy"] = InProcess(policy.app)
    async with job.engine.paused("weights", generations="freeze"):
        pass
    assert [(at.url.path, at.headers["authorization"]) for at in job.model.received] == [
        ("/a/pause_generation", "Bearer admin"),
        ("/a/continue_generation", "Bearer admin"),
    ]
    assert "admin" not in repr(routes)


def test_invalid_pause_routes_are_rejected_at_construction(tmp_path) -> None:
    with pytest.raises(ValueError, match="pause_routes must be 'vllm' or 'sglang'"):
        WeightUpdateHarness(tmp_path, routes="tgi")
    with pytest.raises(ValueError, match="paths such as '/pause', not 'pause'"):
        PauseRoutes("pause", "/resume")


# -- what else happens inside of the block ---------------------------------------------------------


async def test_the_model_stays_frozen_when_another_server_is_lost(tmp_path) -> None:
    job = WeightUpdateHarness(tmp_path)
    await job.in_a_generation()
    async with job.engine.paused("weights", generations="freeze") as pause:
        # Simulate a restart of the resource server.
        job.network.apps["resource"] = InProcess(GymHarness(tmp_path).resource.app)

        async def far_away(*call: Any) -> None:
            await asyncio.sleep(1)
            await job.policy.app(*call)

        # With this transport, cancelling the caller also cancels the request handler.
        job.network.apps["policy"] = httpx.ASGITransport(far_away)
        await asyncio.sleep(LONG_S)
        assert job.held() == ["policy", "agent"]
        assert not job.model.running.is_set()
    assert "tools" in pause.lost.detail


async def test_a_group_may_be_dropped_during_a_pause(tmp_path) -> None:
    job = WeightUpdateHarness(tmp_path)
    await job.in_a_generation()
    async with job.engine.paused("weights") as pause:
        await job.actor.retire(["p7_g2"], 10, incarnation=1)
    assert pause.lost is None


async def test_a_restarted_policy_server_gets_the_policy_version(tmp_path) -> None:
    job = WeightUpdateHarness(tmp_path)
    async with job.engine.paused("weights") as pause:
        job.cut_off("policy")
        with pytest.raises(Refused, match=r"policy0.*did not answer"):
            await pause.set_policy_version(4)
        job.network.apps["policy"] = InProcess((anew := GymHarness(tmp_path).policy).app)
        await pause.set_policy_version(4)
    assert anew.policy_version == 4


@pytest.mark.parametrize("late", [fence(1), fence(3, root="other")])
async def test_the_version_of_an_older_pause_or_another_job_is_refused(tmp_path, late) -> None:
    job = WeightUpdateHarness(tmp_path)
    await job.close(fence(2))
    message = weights.NewWeights(fence=late, policy_version=9, **TIMED)
    refused = await send(job.clients["policy"], weights.POLICY_VERSION, message)
    assert (code(refused), job.policy.policy_version) == ((409, wire.STALE_FENCE), 3)
