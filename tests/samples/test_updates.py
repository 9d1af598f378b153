"""Model servers around a weight update: aborts, caches, routers and evaluations (U6, U12)."""

import asyncio
import contextlib
import itertools
from types import SimpleNamespace

import httpx
import pytest
from starlette.responses import JSONResponse

from quiesce import BlockingEngine, Config, FolderStore, MemoryParticipant, PauseFailed
from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.pause_block import enclosing_pause
from quiesce.participants.gym.protocol.weights import pause_id
from quiesce.participants.gym.protocol.wire import RunRequest
from tests.harness.model import TOKENS, ModelServer
from tests.recovery.job import simulated
from tests.samples.job import TURN_S, VersionedJob

FREEZES = {"pause_routes": "vllm"}
MODES = pytest.mark.parametrize("generations", ["finish", "freeze"])


def warnings(caplog, text):
    return [record for record in caplog.records if text in record.getMessage()]


# -- aborts ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("path", ["chat/completions", "messages"])
@simulated
async def test_a_generation_that_an_update_aborts_is_generated_again(root, path):
    job = VersionedJob(root, policy=FREEZES)
    job.url = f"http://policy/v1/{path}"
    await job.until_turn(1)
    async with job.paused(generations="freeze") as held:
        job.model.abort()
        await asyncio.sleep(5)
        job.model.weights = 1
        await job.trainer.does(held.set_policy_version(1))
    row = await job.row()
    assert (row["policy_version"], row["choice_lengths"]) == ([0, 1, 1, 1], [TOKENS] * 4)
    assert job.start_overs() == []


@pytest.mark.parametrize("path", ["chat/completions", "messages"])
@simulated
async def test_a_generation_that_the_trainers_own_pause_aborts_is_generated_again(root, path):
    job = VersionedJob(root, policy=FREEZES)
    job.url = f"http://policy/v1/{path}"
    await job.until_turn(1)
    job.model.running.clear()
    job.model.abort()
    await asyncio.sleep(100)
    await job.save()
    job.model.running.set()
    assert (await job.row())["choice_lengths"] == [TOKENS] * 4


# -- the prefix cache ------------------------------------------------------------------------------


@pytest.mark.parametrize("policy", [{}, FREEZES], ids=["detected", "named"])
@pytest.mark.parametrize("sets_version", [False, True])
@simulated
async def test_an_update_resets_the_prefix_cache(root, policy, sets_version, caplog):
    job = VersionedJob(root, policy=policy)
    await job.until_turn(1)
    async with job.paused() as held:
        job.model.weights = 1
        if sets_version:
            await job.trainer.does(held.set_policy_version(1))
        assert job.model.stale != sets_version
    assert not job.model.stale
    assert not warnings(caplog, "prefix cache")


@pytest.mark.parametrize(
    ("missing", "policy", "warned"),
    [
        ("/reset_prefix_cache", {"versioned_fields": {"cache_salt": "{version}"}}, 1),
        ("/v1/models", {}, 1),
        ("/v1/models", {"reset_cache": False}, 0),
    ],
)
@simulated
async def test_a_cache_that_cannot_be_reset_is_reported_once(root, missing, policy, warned, caplog):
    job = VersionedJob(root, policy=policy)
    job.model.missing_routes.add(missing)
    await job.until_turn(0)
    for version in (1, 2):
        await job.update(version)
    assert len(warnings(caplog, "did not reset its prefix cache")) == warned
    await job.row()


@pytest.mark.parametrize("status", [400, 429, 500])
@simulated
async def test_a_busy_cache_is_reset_again(root, status):
    job = VersionedJob(root)
    await job.until_turn(1)
    job.model.statuses["/reset_prefix_cache"] = [status] * 4
    await job.update(1)
    assert not job.model.stale


@pytest.mark.parametrize("status", [404, 400])
@simulated
async def test_an_update_raises_if_a_known_servers_cache_stays_stale(root, status):
    job = VersionedJob(root)
    await job.until_turn(1)
    job.model.statuses["/reset_prefix_cache"] = [status] * 1000
    with pytest.raises(Refused) as raised:
        await job.update(1)
    assert raised.value.code == "cache_stale"


# -- routers ---------------------------------------------------------------------------------------


def routed_job(root, lists_workers=False, **settings):
    """Return a job whose model server is a router that alternates between two workers."""
    workers = [ModelServer(), ModelServer()]
    turns = itertools.cycle(workers)

    async def router(scope, *channel):
        listing = JSONResponse({"workers": [{}, {}]} if lists_workers else {})
        await (listing if scope["path"] == "/workers" else next(turns).app)(scope, *channel)

    job = VersionedJob(root, model=SimpleNamespace(app=router, workers=workers), **settings)
    for number, worker in enumerate(workers):
        job.serve(f"worker{number}", worker.app)
    return job


def running(job):
    return [worker.running.is_set() for worker in job.model.workers]


@pytest.mark.parametrize("lists_workers", [False, True])
@simulated
async def test_a_router_alone_cannot_be_frozen(root, lists_workers):
    job = routed_job(root, policy=FREEZES, lists_workers=lists_workers)
    await job.until_turn(1)
    with pytest.raises(PauseFailed, match="model_servers"):
        await job.update(1, generations="freeze")
    assert running(job) == [True, True]
    await job.row()


@simulated
async def test_a_cache_behind_a_router_is_not_assumed_to_be_reset(root):
    job = routed_job(root, lists_workers=True)
    await job.until_turn(1)
    with pytest.raises(Refused, match="model_servers"):
        await job.update(0)


@simulated
async def test_each_listed_model_server_is_frozen_and_reset(root):
    job = routed_job(
        root, policy=FREEZES | {"model_servers": ["http://worker0", "http://worker1/v1"]}
    )
    await job.until_turn(2)
    async with job.paused(generations="freeze") as held:
        assert running(job) == [False, False]
        for worker in job.model.workers:
            worker.weights = 1
        await job.trainer.does(held.set_policy_version(1))
    assert running(job) == [True, True]
    assert not any(worker.stale for worker in job.model.workers)
    await job.row()


# -- a new policy server ---------------------------------------------------------------------------


ROOTS = pytest.mark.parametrize("private_roots", [[], ["policy"]], ids=["shared", "private"])


@ROOTS
@MODES
@simulated
async def test_a_new_policy_server_leaves_the_trainers_pause_alone(
    root, private_roots, generations, caplog
):
    job = VersionedJob(root, policy=FREEZES, private_roots=private_roots)
    await job.until_turn(0)
    await job.update(1, generations=generations)
    job.model.running.clear()
    job.replace("policy")
    await asyncio.sleep(100)
    assert not job.model.running.is_set()
    assert bool(warnings(caplog, "resume it yourself")) == bool(private_roots)


@pytest.mark.parametrize("delay_s", [1, 300])
@simulated
async def test_a_successor_that_starts_after_the_update_ends_the_freeze(root, delay_s):
    job = VersionedJob(
        root, ("agent", "tools", "policy/0", "policy/1"), policy=FREEZES, private_roots=["policy"]
    )
    await job.until_turn(1)
    async with job.paused(generations="freeze"):
        job.kill("policy/1")
        await asyncio.sleep(delay_s)
    resumes = job.model.routes.count("/resume")
    await asyncio.sleep(delay_s)
    job.replace("policy/1")
    await asyncio.sleep(100)
    await job.save()
    assert job.model.routes.count("/resume") == resumes + 1


@ROOTS
@pytest.mark.parametrize("trainer_dies", [False, True])
@simulated
async def test_a_new_policy_server_ends_its_predecessors_freeze_after_the_update(
    root, private_roots, trainer_dies
):
    job = VersionedJob(root, policy=FREEZES, private_roots=private_roots)
    await job.until_turn(1)
    await job.update(0)
    async with job.paused(generations="freeze"):
        job.replace("policy")
        await asyncio.sleep(30)
        assert not job.model.running.is_set()
        if trainer_dies:
            await job.crash()
    await job.row()
    assert not list(root.glob("frozen-*"))


# -- evaluations -----------------------------------------------------------------------------------


@MODES
@simulated
async def test_an_evaluation_plays_inside_a_pause_and_training_does_not(root, generations):
    job = VersionedJob(root, policy=FREEZES)
    await job.until_turn(1)

    async def evaluate():
        async with job.trainer.engine.paused("evaluation", generations=generations) as held:
            job.model.weights, effects = 1, len(job.effects)
            await held.set_policy_version(1)
            histories = await asyncio.gather(*(job.runner().run({}) for _ in range(2)))
            assert "p0_g0" not in job.effects[effects:]
            assert job.model.running.is_set() == (generations == "finish")
        return histories, held.lost

    histories, lost = await job.trainer.does(evaluate())
    assert ([one.result for one in histories], lost) == ([{"reward": 1.0}] * 2, None)
    assert {row["policy_version"] for one in histories for row in one.rows.values()} == {1}
    assert (await job.row())["turns"] == 4


@simulated
async def test_an_evaluation_that_outlives_its_pause_is_held_by_the_next(root):
    job = VersionedJob(root)
    await job.until_turn(0)

    async def start():
        async with job.trainer.engine.paused("evaluation"):
            evaluation = asyncio.create_task(job.runner().run({}))
            await asyncio.sleep(1)
        return evaluation

    evaluation = await job.trainer.does(start())
    async with job.paused():
        sent = len(job.model.requests)
        beside = job.trainer.process.start(job.runner().run({}))
        await asyncio.sleep(10 * TURN_S)
        assert (len(job.model.requests), evaluation.done()) == (sent, False)
    assert [(await one).result for one in (evaluation, beside)] == [{"reward": 1.0}] * 2


@simulated
async def test_a_run_marked_during_pause_is_still_held_by_a_save(root):
    job = VersionedJob(root)
    await job.until_turn(0)
    await job.trainer.does(job.trainer.engine.save(then="stay_paused"))
    fence, sent = job.servers["agent"].gate.fence, len(job.model.requests)
    request = RunRequest(
        rollout_id="r", attempt_index=0, incarnation=fence.incarnation, lineage=0, expect="fresh",
        during_pause=pause_id(fence),
    )  # fmt: skip
    job.trainer.process.start(job.trainer.rl.gym.run_rollout("agent", request))
    await asyncio.sleep(3)
    assert len(job.model.requests) == sent


def test_a_blocking_trainers_calls_are_inside_its_pause(tmp_path):
    async def pause():
        return enclosing_pause()

    engine = BlockingEngine(Config(), FolderStore(tmp_path), [MemoryParticipant("rollouts")])
    engine.restore(if_none="start")
    with engine.paused("evaluation"):
        inside = engine.call(pause())
    after = engine.call(pause())
    engine.close()
    assert (inside is not None, after) == (True, None)


# -- judges ----------------------------------------------------------------------------------------


class Judged(VersionedJob):
    """A job whose judge responds once all three siblings have called it. The last plays longer."""

    group_size, limits, judge_calls = 3, {}, 0

    def __init__(self, root):
        super().__init__(root, mode="stateless", codec=None, policy=FREEZES)

    def environment(self):
        tools, waiting, complete = super().environment(), set(), asyncio.Event()

        async def judge(scope, *channel):
            waiting.add(dict(scope["headers"])[b"x-quiesce-rollout"])
            if len(waiting) == self.group_size:
                complete.set()
            await self.judge(complete)
            await JSONResponse({"reward": 1.0})(scope, *channel)

        tools.app = judge
        return tools

    async def judge(self, complete):
        await complete.wait()

    async def loop(self, task, http):
        for turn in range(4 if task["generation"] == 2 else 1):
            await http.post(self.url, json={"messages": [{"content": [turn]}]})
        async with asyncio.timeout(self.limits.get("own_s")):
            verdict = await http.post("http://tools/judge", timeout=self.limits.get("http_s"))
        return verdict.json()

    async def rewards(self):
        await self.ended()
        assert self.start_overs() == []
        return [row["reward"] for row in (await self.trainer.rows()).values()]


@pytest.mark.parametrize("drain", ["calls", "none"])
@simulated
async def test_rollouts_that_wait_for_a_group_judge_are_saved_before_that_call(root, drain):
    job = Judged(root)
    job.config = job.configured(drain=drain)
    await job.until_turn(1)
    saved = await job.save()
    assert (saved.left_out, saved.pause_s < TURN_S) == ({}, True)
    job.model.requests.clear()
    await job.crash()
    assert await job.rewards() == [1.0] * 3
    assert [0] not in [request["messages"][0]["content"] for request in job.model.requests]


@MODES
@pytest.mark.parametrize("limit", ["own_s", "http_s"])
@simulated
async def test_rollouts_waiting_for_a_judge_neither_delay_an_update_nor_time_out(
    root, generations, limit
):
    job = Judged(root)
    job.limits = {limit: 4 * TURN_S}
    await job.until_turn(1)
    for _ in range(2):
        async with job.paused(generations=generations) as held:
            await asyncio.sleep(100)
        assert held.outcome.phases["drain"] < TURN_S
        await asyncio.sleep(2)
    assert await job.rewards() == [1.0] * 3


@simulated
async def test_a_judge_that_hangs_still_times_out(root):
    job = Judged(root)
    job.limits, job.judge = {"http_s": 5}, lambda _: asyncio.Event().wait()
    await job.start_trainer().restore()
    history = await job.trainer.does(job.runner().run({"generation": 0}))
    assert history.end == "agent_error"  # Its server still answers a probe.


@simulated
async def test_an_update_waits_for_a_judge_that_uses_the_model(root):
    job, verdicts = Judged(root), []

    async def judge(_):
        async with httpx.AsyncClient(transport=job.network) as http:
            for _ in range(2):
                reply = await http.post(job.url, json={"messages": [{"content": [9]}]})
                verdicts.extend(reply.json()["choices"][0]["token_ids"])

    job.group_size, job.judge = 1, judge
    await job.until_turn(1)
    await job.update(1)
    assert await job.rewards() == [1.0]
    assert verdicts == [0] * 2 * TOKENS


# -- timeouts of the agent -------------------------------------------------------------------------


def refuses_tool_calls(app):
    async def broken(scope, receive, send):
        if scope["path"] == "/add":  # The connection breaks in the middle of the reply.
            await send({"type": "http.response.start", "status": 200, "headers": []})
        else:
            await app(scope, receive, send)

    return broken


@pytest.mark.parametrize("server", ["model", "tools"])
@simulated
async def test_retries_after_a_failure_cause_no_timeout(root, server):
    async def loop(task, http):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TURN_S + 2):
                await http.post("http://tools/add", json={"n": 1})
                await http.post(job.url, json={"messages": [{"content": [1]}]})
                await http.post("http://tools/add", json={"n": 1})
                return {"reward": 1.0}
        return {"reward": 0.0}

    job = VersionedJob(root, loop=loop)
    await job.start_trainer().restore()
    playing = job.trainer.process.start(job.runner().run({}))
    await asyncio.sleep(TOKENS - 1)
    if server == "model":
        job.model.abort()
    else:
        host = job.network.hosts[server]
        app = host.app
        host.app = refuses_tool_calls(app)
        await asyncio.sleep(TURN_S)
        host.app = app
    history = await playing
    assert (history.result, history.end) == ({"reward": 1.0}, "result")
