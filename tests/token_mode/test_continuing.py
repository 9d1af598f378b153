"""Complete jobs in token mode, in simulated processes on virtual time.

All rollouts send the same request at every turn, so only their identity distinguishes them.
"""

import asyncio
import json
from collections import Counter

import pytest
from attrs import evolve

from quiesce.controller import trajectories
from quiesce.rollouts import Runner
from quiesce.servers.runs import calls
from tests.harness.job import ask
from tests.recovery.job import RecoveryJob, simulated
from tests.token_mode.model import LENGTH, Models

ROLLOUTS, TURNS = 4, 2
ONE, TWO = ("agent", "policy/0"), ("agent", "policy/0", "policy/1")


class TokenJob(RecoveryJob):
    tasks, group_size = ({},), ROLLOUTS
    config = evolve(RecoveryJob.config, drain="none")

    def __init__(self, root, names=ONE, *, request=None, hosts="a", loop=None, **options):
        self.models = Models()
        self.request = request or {}
        policy = {"upstream": [f"http://{host}" for host in hosts], "inner": self.models}
        policy |= {"token_mode": "auto", "pause_routes": "vllm"} | options
        super().__init__(root, names, loop=loop or self.loop, policy=policy)

    async def loop(self, task, http):
        return {"reward": 1.0, "replies": [await self.call(http) for _ in range(TURNS)]}

    async def call(self, http):
        body = {"messages": [{"content": "hello"}], **self.request}
        reply = await ask(http, "http://policy/v1/chat/completions", body)
        return json.loads(reply["choices"][0]["message"]["content"])

    async def play(self, tokens):
        """Start the job, and return when each rollout has sampled this many tokens."""
        await self.start_trainer().restore()
        await self.until_sampled(tokens)
        return self

    async def until_sampled(self, tokens):
        while len(self.models.sampled) < tokens * ROLLOUTS:  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async def update(self, generations, version=1):
        async def update():
            async with self.trainer.engine.paused("weights", generations=generations) as pause:
                before, self.models.version = len(self.models.sampled), version
                await asyncio.sleep(100)
                await pause.set_policy_version(version)
                assert len(self.models.sampled) == before

        await self.trainer.does(update())

    async def at_version(self, version):
        """Finish the training rollouts, so that a test can run further ones."""
        await self.play(0)
        await self.ended()
        if version is not None:
            await self.update("finish", version)
        return self

    async def origins(self):
        """Run a rollout, and return the (host, policy version label) pairs of its tokens."""
        history = await self.trainer.does(self.runner().run({}))
        return {
            (self.models.sampled[token].host, row["policy_version"])
            for row in history.rows.values()
            for token in row["token_ids"]
        }

    @property
    def counts(self):
        policies = [server for server in self.servers.values() if server.kind == "policy"]
        return sum((server._capture.counts for server in policies), Counter())

    async def audit(self, *, unknown_versions=False):
        """Check each trained token against its origin, and return how many tokens were wasted."""
        await self.ended()
        self.rows, used = list((await self.trainer.rows()).values()), []
        assert (len(self.rows), self.start_overs()) == (ROLLOUTS, [])
        for row in self.rows:
            replies = json.loads(row["result"])["replies"]
            assert list(row["token_ids"]) == [token for reply in replies for token in reply]
            for sequence in trajectories(row):
                prompt, ids = sequence.prompt_ids, sequence.completion_ids
                for at in (at for at, is_trained in enumerate(sequence.mask) if is_trained):
                    origin, label = self.models.sampled[ids[at]], sequence.policy_versions[at]
                    assert (origin.context, sequence.logprobs[at]) == (prompt + ids[:at], -ids[at])
                    assert label == origin.version or (unknown_versions and label == -1)
                    used.append(ids[at])
        assert len(set(used)) == len(used) == ROLLOUTS * TURNS * LENGTH
        return len(self.models.sampled) - len(used)


@pytest.mark.parametrize("fault", ["reset", "abort", "error", ""])
@simulated
async def test_a_broken_stream_continues(root, fault):
    job = TokenJob(root)
    job.models.faults = dict.fromkeys([0, 41, ROLLOUTS * TURNS * LENGTH - 1], fault)
    await job.play(0)
    assert await job.audit() == 0
    assert job.counts["tokens_continued"] > LENGTH


@pytest.mark.parametrize("tokens", [5, LENGTH + 5])
@pytest.mark.parametrize(("before", "after"), [(ONE, ONE), (ONE, TWO), (TWO, ONE)])
@simulated
async def test_a_restore_continues_from_the_saved_tokens(root, tokens, before, after):
    job = await TokenJob(root, before).play(tokens - 2)
    await job.save()
    await job.until_sampled(tokens)
    await job.save()
    await job.until_sampled(tokens + 3)
    for name in before:
        job.kill(name)
        del job.network.hosts[name]
    job.actors = ({name: name.partition("/")[0] for name in after},)
    job.start_servers()
    await job.crash()
    assert await job.audit() == 3 * ROLLOUTS
    assert (await job.save()).facts["gym"]["token_mode"]["tokens_continued"] == 5 * ROLLOUTS


@simulated
async def test_restored_tokens_are_saved_again_before_they_are_used(root):
    job = await TokenJob(root).play(5)
    await job.save()
    job.models.down = {"a"}
    await job.crash()
    await asyncio.sleep(3)
    await job.save()
    await job.crash()
    job.models.down = set()
    assert await job.audit() == 0


@simulated
async def test_parallel_calls_with_one_request_keep_their_own_tokens(root):
    async def loop(task, http):
        calls = [job.call(http) for _ in range(TURNS)]
        return {"reward": 1.0, "replies": await asyncio.gather(*calls)}

    job = TokenJob(root, loop=loop)
    await job.play(10)
    await job.save()
    await job.crash()
    assert await job.audit() == 0


@simulated
async def test_a_replica_continues_the_saved_calls_of_a_lost_policy_server(root):
    job = await TokenJob(root, TWO).play(5)
    await job.save()
    moved = job.servers["policy/1"].live_runs()
    job.kill("policy/1")
    assert await job.audit() == 0
    assert job.counts["calls_continued"] == moved > 0


@pytest.mark.parametrize("change", ["template", "grammar", "routes", "mode"])
@simulated
async def test_a_call_that_cannot_continue_is_generated_again_and_counted(root, change):
    job = await TokenJob(root, request={change: 1}).play(5)
    await job.save()
    job.models.template = [8] if change == "template" else job.models.template
    job.models.has_token_routes = change != "routes"
    job.policy |= {"token_mode": "off"} if change == "mode" else {}
    await job.crash()
    assert await job.audit() == job.counts["tokens_regenerated"] == 5 * ROLLOUTS
    assert (job.counts["calls_regenerated"], job.counts["calls_continued"]) == (ROLLOUTS, 0)


@simulated
async def test_a_request_that_token_mode_cannot_serve_is_forwarded(root):
    job = await TokenJob(root, request={"n": 1}).play(0)
    assert await job.audit() == 0
    assert job.counts["token_mode_fallbacks"] == ROLLOUTS * TURNS


@pytest.mark.parametrize("status", [400, 500])
@simulated
async def test_an_unparsable_reply_is_a_turn_whose_error_reaches_the_agent(root, status):
    async def call(http):
        response = await http.post("http://policy/v1/chat/completions", json={})
        assert response.status_code == status
        return response.json()["ids"]

    job = TokenJob(root)
    job.call = call
    tokens = range(ROLLOUTS * TURNS * LENGTH)
    job.models.unparsable = {token: status for token in tokens if token // ROLLOUTS % LENGTH == 9}
    await job.play(LENGTH + 5)
    await job.save()
    await job.crash()
    assert await job.audit() == 0
    assert [row["turns"] for row in job.rows] == [TURNS] * ROLLOUTS


@simulated
async def test_tokens_wait_for_a_model_server_that_restarts(root):
    job = await TokenJob(root).play(5)
    job.models.down = {"a"}
    await asyncio.sleep(30)
    job.models.down, job.models.statuses = set(), [503] * 10
    assert await job.audit() == 0


@simulated
async def test_tokens_wait_for_a_model_server_that_the_trainer_has_paused(root):
    job = TokenJob(root, hosts="ab")
    job.models.faults = {9: "abort"}
    await job.play(1)
    job.models.turns_away = 30
    assert await job.audit() == 0
    assert (job.models.turns_away, job.counts["token_mode_fallbacks"]) == (0, 0)


@pytest.mark.parametrize(("mode", "wasted"), [("auto", 0), ("off", 5 * ROLLOUTS)])
@simulated
async def test_a_rollout_moves_once_when_its_model_server_is_lost(root, monkeypatch, mode, wasted):
    monkeypatch.setattr("quiesce.servers.policy.replicas.AVOID_S", 5)
    job = await TokenJob(root, hosts="abc", token_mode=mode).play(5)
    job.models.down = {"a"}
    await job.until_sampled(8)
    job.models.down = set()
    assert await job.audit() == wasted
    for row in job.rows:
        assert {job.models.sampled[token].host for token in row["token_ids"][5:]} in ({"b"}, {"c"})
    await job.update("finish")
    assert set(job.models.resets) == {origin.host for origin in job.models.sampled}


@pytest.mark.parametrize("stream", [False, True])
@simulated
async def test_an_aborting_update_labels_each_token_with_its_own_weights(root, stream):
    options = {"pause_routes": None, "versioned_fields": {"model": "adapter-{version}"}}
    job = TokenJob(root, request={"stream": stream}, **options)
    job.call = lambda http: asyncio.wait_for(TokenJob.call(job, http), 2 * LENGTH)
    await job.play(5)
    await job.update("abort", 1)
    await job.until_sampled(12)
    await job.update("abort", 2)
    assert await job.audit() == 0
    for row in job.rows:
        assert (row["span_versions"], row["span_lengths"]) == ([0, 1, 2, 2], [5, 7, 8, LENGTH])
        assert (row["policy_version"], row["min_policy_version"]) == ([-1, 2], [0, 2])


@simulated
async def test_an_aborting_update_repeats_forwarded_calls(root):
    job = await TokenJob(root, token_mode="off").play(5)
    await job.update("abort")
    assert await job.audit() == 5 * ROLLOUTS
    assert job.counts["calls_regenerated"] == ROLLOUTS


@simulated
async def test_tokens_that_arrive_during_a_freeze_never_get_the_old_version(root):
    job = await TokenJob(root).play(5)

    async def update():
        async with job.trainer.engine.paused("weights", generations="freeze") as pause:
            job.models.version = 1
            job.models.running.set()  # The trainer's own update resumes the model server.
            await asyncio.sleep(100)
            await pause.set_policy_version(1)

    await job.trainer.does(update())
    assert await job.audit(unknown_versions=True) == 0


@simulated
async def test_a_call_with_tokens_from_weights_lost_in_a_crash_is_marked_rolled_back(root):
    job = await TokenJob(root).play(5)
    await job.update("abort", 1)
    await job.until_sampled(10)
    await job.save()
    await job.crash()
    await job.update("abort", 0)
    assert await job.audit() == 0
    assert [row["rolled_back"] for row in job.rows] == [[1, 0]] * ROLLOUTS


@simulated
async def test_a_salt_is_not_used_again_for_the_weights_after_a_restore(root):
    job = await TokenJob(root, versioned_fields={"cache_salt": "{incarnation}-{version}"}).play(2)
    await job.save()
    await job.update("abort", 1)
    before = job.servers["policy/0"]._updates.versioned_fields()
    await job.crash()
    await job.update("abort", 1)
    after = job.servers["policy/0"]._updates.versioned_fields()
    assert (before, after) == ({"cache_salt": "1-1"}, {"cache_salt": "2-1"})


@simulated
async def test_an_append_only_rollout_stays_one_sequence_across_a_restore(root):
    job = await TokenJob(root, token_mode="append_only").play(LENGTH + 5)
    await job.save()
    await job.crash()
    assert await job.audit() == 0
    assert [len(trajectories(row)) for row in job.rows] == [1] * ROLLOUTS


@simulated
async def test_aborting_updates_do_not_count_against_a_calls_retries(root, monkeypatch):
    monkeypatch.setattr(calls, "RETRY_PAUSES_S", (0.1, 0.1, None))
    job = await TokenJob(root).play(1)
    for version in range(1, 6):
        await job.update("abort", version)
        await job.until_sampled(1 + 2 * version)
    assert await job.audit() == 0


# -- the mark of a reply that was sampled again ---------------------------------------------------


@pytest.mark.parametrize("event", ["save", "crash", "update", "model server", "policy server"])
@pytest.mark.parametrize("option", ["plain", "grammar", "n"])
@simulated
async def test_only_a_reply_that_was_sampled_again_is_marked(root, event, option):
    job = await TokenJob(root, request={option: 1}).play(LENGTH + 5)
    await job.save()
    if event == "crash":
        await job.crash()
    elif event == "update":
        await job.update("abort")
    elif event == "model server":
        job.models.down = {"a"}
        asyncio.get_running_loop().call_later(10, job.models.down.clear)
    elif event == "policy server":
        job.replace("policy/0")
    wasted = await job.audit(unknown_versions=True)
    assert wasted or event == "save" or option == "plain"
    assert [row["regenerated_at"] for row in job.rows] == [[1] if wasted else []] * ROLLOUTS


@pytest.mark.parametrize("tokens", [10, LENGTH + 10])
@simulated
async def test_the_mark_survives_a_crash_that_loses_nothing(root, tokens):
    job = await TokenJob(root).play(5)
    job.models.template = [8]
    await job.update("abort", 0)
    await job.until_sampled(tokens)
    await job.save()
    await job.crash()
    assert await job.audit() == 5 * ROLLOUTS
    assert [row["regenerated_at"] for row in job.rows] == [[0]] * ROLLOUTS


@pytest.mark.parametrize("mode", ["auto", "off"])
@simulated
async def test_a_call_that_never_reached_the_model_is_not_marked(root, mode):
    job = TokenJob(root, hosts="ab", token_mode=mode)
    job.models.down = {"a"}
    await job.play(0)
    assert await job.audit() == 0
    assert not any(row["regenerated_at"] for row in job.rows)


# -- model servers that come back -----------------------------------------------------------------

MODES = pytest.mark.parametrize("mode", ["auto", "off"])


@MODES
@simulated
async def test_policy_servers_that_share_a_frozen_model_server_serve_an_evaluation(root, mode):
    job = await TokenJob(root, TWO, token_mode=mode).at_version(1)
    rl = job.trainer.rl

    async def run_after(delay_s):
        await asyncio.sleep(delay_s)
        return await Runner(rl.gym, rl.plane, incarnation=rl.incarnation).run({})

    async def evaluate():
        async with job.trainer.engine.paused("evaluation", generations="freeze"):
            async with asyncio.timeout(1000):
                histories = await asyncio.gather(*(run_after(3 * n) for n in range(16)))
            await asyncio.sleep(10)
            assert not job.models.running.is_set()
        return histories

    assert [one.result["reward"] for one in await job.trainer.does(evaluate())] == [1.0] * 16
    assert job.models.running.is_set()


@MODES
@simulated
async def test_a_replica_that_comes_back_waits_for_the_next_update(root, mode):
    job = await TokenJob(root, hosts="ab", token_mode=mode).at_version(1)
    job.models.down = {"a"}
    assert await job.origins() == {("b", 1)}
    await job.update("finish", 2)
    job.models.down = set()
    assert await job.origins() == {("b", 2)}
    await job.update("finish", 3)
    assert await job.origins() == {("a", 3)}


@pytest.mark.parametrize(("before", "after"), [("a", ""), ("", "a")])
@simulated
async def test_an_idle_replica_that_misses_part_of_an_update_is_avoided(root, before, after):
    job = await TokenJob(root, hosts="ab").at_version(1)
    job.models.down = set(before)
    asyncio.get_running_loop().call_later(50, setattr, job.models, "down", set(after))
    await job.update("finish", 2)
    job.models.down = set()
    await asyncio.sleep(100)
    assert await job.origins() == {("b", 2)}


async def restart(job, host):
    """Restart a model server with the weights 0, while no call is sent."""
    job.models.down = {host}
    await asyncio.sleep(3)
    job.models.down = set()
    job.models.stale[host] = 0


@MODES
@simulated
async def test_rollouts_do_not_move_to_an_idle_replica_that_has_restarted(root, mode):
    job = await TokenJob(root, hosts="abc", token_mode=mode).at_version(1)
    await restart(job, "b")
    job.models.down = {"a"}
    for _ in range(4):
        assert await job.origins() == {("c", 1)}


@simulated
async def test_a_router_gets_no_calls_once_a_listed_worker_has_restarted(root):
    job = await TokenJob(root, model_servers=["http://b", "http://c"]).at_version(1)
    job.models.down = {"b"}
    assert await job.origins() == {("a", 1)}
    await restart(job, "b")
    await asyncio.sleep(2)
    assert await job.origins() == set()
    await job.update("finish", 2)
    assert await job.origins() == {("a", 2)}


@simulated
async def test_the_tokens_of_a_server_that_reports_an_older_version_are_discarded(root):
    job = await TokenJob(root, hosts="ab").play(0)
    job.models.reports_versions = True
    await job.update("abort", 1)
    job.models.stale = {"a": 0}
    assert await job.audit() > 0
    for row in job.rows:
        assert {job.models.sampled[token].host for token in row["token_ids"]} == {"b"}


@simulated
async def test_a_job_without_updates_returns_to_a_replica(root):
    job = await TokenJob(root, hosts="ab").at_version(None)
    job.models.down = {"a"}
    assert await job.origins() == {("b", 0)}
    job.models.down = set()
    assert await job.origins() == {("a", 0)}


@simulated
async def test_a_reply_continues_on_a_restarted_server_only_after_an_update(root):
    job = await TokenJob(root).play(2)
    await job.update("abort", 1)
    await job.until_sampled(5)
    await restart(job, "a")
    sampled = len(job.models.sampled)
    await asyncio.sleep(20)
    assert len(job.models.sampled) == sampled
    job.models.stale = {}
    await job.update("finish", 1)
    assert await job.audit() == 0


@pytest.mark.parametrize("event", ["none", "policy server restarts", "replica is lost"])
@simulated
async def test_a_freeze_includes_the_replica_that_rollouts_moved_to(root, event):
    job = TokenJob(root, hosts="abc")
    job.models.down = {"a", "c"}
    await job.play(5)
    job.models.down = {"b", "c"} if event == "replica is lost" else {"c"}

    async def freeze(restarts):
        async with job.trainer.engine.paused("weights", generations="freeze"):
            paused = job.models.paused
            if restarts:
                job.replace("policy/0")
            await asyncio.sleep(10)
        return paused

    paused = await job.trainer.does(freeze(event == "policy server restarts"))
    assert paused == {"a", "b"} - job.models.down
    await job.ended()
    assert not job.models.paused
    assert "a" in await job.trainer.does(freeze(False))
