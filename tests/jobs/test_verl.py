"""The parts of `quiesce.verl` that need no verl. `make test-trainers` has the rest."""

import asyncio
import json
import sys
from types import SimpleNamespace

import pytest

import quiesce.verl
from quiesce import JobError
from quiesce.integrations.verl.failures import FailureStreak
from quiesce.integrations.verl.job import BlockingSubmittingJob, SubmittingJob
from quiesce.integrations.verl.rows import UNCUT, outputs_of
from quiesce.integrations.verl.settings import MODEL, ROLLOUT, VLLM, Settings, check_release
from quiesce.integrations.verl.updates import FixedUpdates
from quiesce.jobs.results import FailedReward, Rollout
from quiesce.models.sampling import NEUTRAL
from tests.fresh import REPOSITORY
from tests.jobs.support import expected, options

CONFIG = {
    "trainer.default_local_dir": "run",
    "trainer.v1.trainer_mode": "separate_async",
    "trainer.v1.separate_async.num_warmup_batches": 1.5,
    "data.train_batch_size": 64,
    f"{ROLLOUT}.name": "vllm",
    f"{ROLLOUT}.n": 8,
    f"{ROLLOUT}.agent.num_workers": 3,
    f"{ROLLOUT}.prompt_length": 3,
    f"{ROLLOUT}.response_length": 4,
    f"{ROLLOUT}.temperature": 0.7,
    f"{ROLLOUT}.top_p": 1,
    f"{ROLLOUT}.top_k": -1,
    f"{ROLLOUT}.val_kwargs": {"temperature": 0, "top_p": 0.5, "top_k": 5, "n": 2},
    f"{ROLLOUT}.external_kv_cache_invalidation": "reset",
}
SALT = {f"{ROLLOUT}.external_kv_cache_invalidation": "salt"}
# The keys with "new" in their names stand for those of a later release.
DEFAULTS = {
    "ignore_eos": False,
    "new_limit": 3,
    "agent": {"num_workers": 8, "new_switch": True},
    "val_kwargs": {"n": 1},
    "disaggregation": {"enabled": False},
}


def settings(changes=(), **section):
    config = {}
    for path, value in (CONFIG | dict(changes)).items():
        *parents, name = path.split(".")
        parent = config
        for key in parents:
            parent = parent.setdefault(key, {})
        parent[name] = value
    config["quiesce"] = {"agent": "agent:play", **section}
    return Settings.of(config, config["quiesce"], DEFAULTS)


def rollout(*calls, failed_reward=None, result=None, **columns):
    """Return a rollout whose calls each have a prompt, the sampled ids and their version."""
    result = {"reward": 0.5} if result is None else result
    sampled = [token for _, ids, _ in calls for token in ids]
    row = {
        "rollout": "r1",
        "result": json.dumps(result),
        "turns": len(calls),
        "prompt_token_ids": [token for prompt, _, _ in calls for token in prompt],
        "prompt_lengths": [len(prompt) for prompt, _, _ in calls],
        "token_ids": sampled,
        "choice_lengths": [len(ids) for _, ids, _ in calls],
        "logprobs": [-token / 8 for token in sampled],
        "policy_version": [version for _, _, version in calls],
    }
    reward = {"reward": result["reward"]} if "reward" in result else {}
    return Rollout.of(row | reward | columns, {}, FailedReward(failed_reward))


def tokens(outputs):
    return [(one["prompt_ids"], one["response_ids"], one["response_mask"]) for one in outputs]


def test_the_manager_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(ModuleNotFoundError, match="pip install 'verl"):
        _ = quiesce.verl.JobManager


def test_the_job_follows_verls_settings_and_the_users():
    read = settings(timeout_s=5, failed_reward=-1, policy_options={"tokens": "required"})
    assert read.validation_sampling == {**NEUTRAL, "temperature": 0, "top_p": 0.5, "top_k": 5}
    assert read.job_options | {"folder": str(read.job_options["folder"])} == {
        "folder": "run/quiesce",
        "agent": "agent:play",
        "workers": 3,
        "concurrency": 1280,
        "timeout_s": 5,
        "failed_reward": -1,
        "sampling": {**NEUTRAL, "temperature": 0.7},
        "policy_options": {"reset_cache": False, "tokens": "required"},
    }


def test_each_start_has_its_own_cache_salt_beside_the_users_fields():
    own = {"versioned_fields": {"user": "v{version}", "cache_salt": "{version}"}}
    first, second = (settings(SALT, policy_options=own) for _ in range(2))
    fields, others = (
        one.job_options["policy_options"]["versioned_fields"] for one in (first, second)
    )
    assert fields["user"] == "v{version}"
    salts = {one["cache_salt"].format(version=n) for one in (fields, others) for n in (1, 2)}
    assert len(salts) == 4
    assert first.recipe == second.recipe == settings().recipe


@pytest.mark.parametrize(
    ("path", "default", "other"),
    [
        ("new_limit", 3, 0),
        ("new_limit", 3, None),
        ("agent.new_switch", True, False),
        ("new", None, 0),
    ],
)
def test_an_unknown_rollout_setting_is_refused_unless_it_has_its_default(path, default, other):
    assert settings({f"{ROLLOUT}.{path}": default}).job_options == settings().job_options
    with pytest.raises(ValueError, match=rf"{ROLLOUT}\.{path}\. .* {default}\.$"):
        settings({f"{ROLLOUT}.{path}": other})


def test_settings_of_the_servers_and_of_verls_loops_may_change():
    changes = {"max_num_seqs": 4, "engine_kwargs.vllm.any": 1, "multi_turn.enable": True}
    changed = settings({f"{ROLLOUT}.{path}": value for path, value in changes.items()})
    assert changed.job_options == settings().job_options


def test_saved_groups_fit_only_a_run_that_samples_and_batches_alike():
    others = [
        settings({f"{ROLLOUT}.temperature": 1}),
        settings({f"{MODEL}.path": "another"}),
        settings({"data.train_batch_size": 32}),
        settings({"trainer.v1.separate_async.num_warmup_batches": 1}),
        settings(trained_models="policy"),
    ]
    assert settings().recipe == settings(workers=1).recipe
    assert settings().recipe not in [other.recipe for other in others]


@pytest.mark.parametrize(
    ("changes", "remedy"),
    [
        ({f"{ROLLOUT}.external_kv_cache_invalidation": "never"}, {}),
        ({"trainer.v1.trainer_mode": "mine"}, {}),
        ({f"{ROLLOUT}.name": "sglang"}, {}),
        ({f"{ROLLOUT}.disaggregation.enabled": True}, {}),
        ({f"{ROLLOUT}.enable_rollout_routing_replay": True}, {}),
        ({"trainer.v1.separate_async.hybrid_rollout.enable_switch": True}, {}),
        ({"distillation.enabled": True}, {}),
        ({f"{ROLLOUT}.ignore_eos": True}, {}),
        ({f"{ROLLOUT}.full_determinism": True}, {}),
        ({f"{ROLLOUT}.topk_log_probs": 20}, {}),
        ({f"{MODEL}.tokenizer_path": "other"}, {f"{VLLM}.tokenizer": "other"}),
        (
            {
                f"{ROLLOUT}.prometheus.enable": True,
                f"{ROLLOUT}.prometheus.served_model_name": "Qwen/Qwen3-8B",
                f"{VLLM}.served_model_name": "policy",
            },
            {f"{ROLLOUT}.prometheus.served_model_name": "policy"},
        ),
        ({f"{MODEL}.lora_rank": 8}, {f"{MODEL}.lora.merge": True}),
        ({f"{MODEL}.lora.rank": 8}, {f"{MODEL}.lora.merge": True}),
        ({f"{MODEL}.custom_chat_template": "t"}, {f"{VLLM}.chat_template": "t"}),
        (
            {"data.apply_chat_template_kwargs": {"enable_thinking": False}},
            {f"{VLLM}.default_chat_template_kwargs": {"enable_thinking": False}},
        ),
        ({"reward.reward_model.enable": True}, {"reward.reward_model.enable_resource_pool": True}),
    ],
)
def test_an_unsupported_setting_is_refused_with_the_one_to_change(changes, remedy):
    [name] = remedy or changes
    with pytest.raises(ValueError, match=name):
        settings(changes)
    if remedy:
        assert settings(changes | remedy).mode == "separate_async"


@pytest.mark.parametrize(
    "section",
    [
        {"agent": None},
        {"group_size": 4},
        {"on_error": "retry"},
        {"time_out": 1},
        {"failed_reward": "low"},
        {"generations": "freeze"},
        {"pause_timeout_s": "soon"},
        {"fresh_rollouts": "no"},
    ],
)
def test_a_wrong_key_of_the_section_is_named(section):
    with pytest.raises(ValueError, match=f"quiesce.{next(iter(section))}"):
        settings(**section)


def test_only_the_release_of_the_drill_gets_no_warning(caplog):
    pins = (REPOSITORY / "examples/verl/requirements.txt").read_text()
    check_release(pins.partition("verl==")[2].split()[0])
    assert not caplog.records
    check_release("0.11.0.dev")
    assert "0.11.0.dev" in caplog.text
    with pytest.raises(ValueError, match="verl=="):
        check_release("0.9.1")


class Batch(SimpleNamespace):
    def reorder(self, order):
        self.tags = [self.tags[index] for index in order]


@pytest.mark.parametrize(("extra_rows", "size"), [(0, 4), (1, 8), (16, 8), (17, 12)])
def test_extra_rows_enlarge_the_mini_batches_and_leave_none_empty(extra_rows, size):
    def balance(batch):
        padding = -len(batch.keys) % trainer._get_required_batch_multiple(1)
        batch.tags = [{}] * len(batch.keys) + [{"is_padding": True}] * padding
        return batch

    def mini_batches(batch):
        rows = batch.extra_info["mini_batch_size"]
        return [batch.tags[start : start + rows] for start in range(0, len(batch.tags), rows)]

    trainer = SimpleNamespace(
        _balance_batch=balance,
        _get_required_batch_multiple=lambda _: 4,
        actor_rollout_wg=SimpleNamespace(update_actor=mini_batches),
        use_critic=True,
        critic_wg=SimpleNamespace(train_mini_batch=mini_batches),
    )
    FixedUpdates(trainer)
    keys = [f"uid_{member}_0" for member in range(16)]
    keys += [f"uid_0_{row + 1}" for row in range(extra_rows)]
    batch = trainer._balance_batch(Batch(keys=keys))
    for update in (trainer.actor_rollout_wg.update_actor, trainer.critic_wg.train_mini_batch):
        batch.extra_info = {"mini_batch_size": 4}
        assert [(len(tags), tags.count({}) >= 4) for tags in update(batch)] == [(size, True)] * 4


def test_each_sequence_gets_the_reward_and_the_last_call_comes_last():
    calls = ([1], [8], 4), ([2], [7], -1), ([1, 8, 3], [6], 5)
    result = {"reward": 0.5, "acc": True, "note": "text"}
    aside, main = outputs = outputs_of(rollout(*calls, result=result), settings(), 3)
    assert tokens(outputs) == [([2], [7], [1]), ([1], [8, 3, 6], [1, 0, 1])]
    assert main["response_logprobs"] == [-1.0, 0.0, -0.75]
    assert aside["reward_score"] == main["reward_score"] == 0.5
    assert main["extra_fields"]["reward_extra_info"] == {"acc": 1.0}
    fields = [one["extra_fields"] for one in outputs]
    assert [(one["min_global_steps"], one["max_global_steps"]) for one in fields] == [
        (3, 3),
        (4, 5),
    ]


def test_a_rollout_that_its_agent_leaves_out_gives_no_row():
    left_out = rollout(([1], [8], 0), result={"left_out": "no answer key"}, end="left_out")
    assert outputs_of(left_out, settings(), 0) == []


def test_a_rollout_without_a_reward_is_left_to_verls_reward_function():
    [output] = outputs_of(rollout(([1], [8], 0), result={"sum": 3}), settings(), 0)
    assert (output["reward_score"], output["extra_fields"]["result"]) == (None, {"sum": 3})


@pytest.mark.parametrize(
    ("calls", "kept", "is_truncated"),
    [
        ([([1, 2, 3], [8, 8, 8, 8], 0)], [([1, 2, 3], [8, 8, 8, 8], [1, 1, 1, 1])], False),
        ([([1], [8] * 5, 0)], [([1], [8] * 4, [1] * 4)], True),
        ([([1], [8], 0), ([1, 8, 2, 2, 2], [7], 1)], [([1], [8], [1])], True),
        ([([1] * 5, [8] * 3, 0)], [([1] * 5, [8] * 2, [1] * 2)], True),
        ([([2], [7], 0), ([1] * 7, [8], 0)], [([2], [7], [1])], True),
        ([([1] * 7, [8], 0)], [], True),
    ],
)
def test_length_limits_cut_the_response_and_never_the_prompt(calls, kept, is_truncated, caplog):
    outputs = outputs_of(rollout(*calls), settings(), 0)
    assert tokens(outputs) == kept
    assert all(one["extra_fields"]["truncated"] == is_truncated for one in outputs)
    assert all(one["extra_fields"]["max_global_steps"] == 0 for one in outputs)
    assert len(caplog.records) == is_truncated


@pytest.mark.parametrize(
    ("end", "calls", "failed_reward", "rewards"),
    [
        ("agent_error", [([1], [8], 0)], None, [0]),
        ("timeout", [([1], [8], 0)], -1, [-1]),
        ("lost", [([1], [8], 0)], 0, []),
        ("agent_error", [], 0, []),
    ],
)
def test_a_failed_rollout_is_scored_if_it_has_a_sample(end, calls, failed_reward, rewards):
    chosen = settings(failed_reward=failed_reward)
    failed = rollout(*calls, end=end, error="it broke", failed_reward=failed_reward)
    assert [output["reward_score"] for output in outputs_of(failed, chosen, 0)] == rewards


def test_the_reward_function_gets_the_end_of_a_rollout_that_was_cut():
    long_prompt = [2] * 8
    outputs = outputs_of(
        rollout(([1], [5, 6], 0), (long_prompt, [42], 0), result={}), settings(), 0
    )
    assert tokens(outputs) == [([1], [5, 6], [1, 1])]
    assert tokens([outputs[-1][UNCUT]]) == [(long_prompt, [42], [1])]


def test_a_scored_failure_has_the_metric_that_verl_filters_by():
    filtering = {"algorithm.filter_groups": {"enable": True, "metric": "acc"}}
    failed = rollout(
        ([1], [5], 0), result={}, end="agent_error", failed_reward=-1, error="KeyError"
    )
    [output] = outputs_of(failed, settings(filtering, failed_reward=-1), 0)
    assert output["extra_fields"]["reward_extra_info"] == {"acc": -1}


def test_failures_stop_verl_only_once_the_slower_groups_have_failed_too():
    streak = FailureStreak()
    assert not any(streak.note(f"fast{n}", {"slow"}, has_failed=True) for n in range(20))
    assert streak.note("slow", {"slow", "later"}, has_failed=True)
    assert not streak.note("later", set(), has_failed=False)
    stops = [streak.note(f"next{n}", set(), has_failed=True) for n in range(8)]
    assert stops == [False] * 7 + [True]


def test_a_rollout_with_images_is_refused():
    images = {"images": '["data:"]', "image_indices": [0], "image_counts": [1]}
    with pytest.raises(JobError, match="images"):
        outputs_of(rollout(([1], [8], 0), **images), settings(), 0)


async def test_submitted_groups_stay_until_forgotten_and_wait_for_their_weights(
    model, tmp_path, caplog
):
    async def submit(job, step, name):
        task = {"name": name, "not JSON": b"\xff"}
        groups = await job.begin(step, "", is_fresh=False)
        group = await groups.submit(name, task, 2, {})
        assert [one.result for one in group] == [expected(task, n) for n in range(2)]
        return [one.id for one in group]

    async def update(job):
        async with job.new_weights():
            pass

    async with SubmittingJob(tmp_path, **options(model.url)) as job:
        played = {}
        for step, name in enumerate(["trained", "next", "later"], 1):
            played[name] = await submit(job, step, name)
            if step == 1:
                await job.checkpoint()
                groups = await job.begin(step, "", is_fresh=False)
                await groups.forget(step, keep=())
            await update(job)
    async with SubmittingJob(tmp_path, step=1, **options(model.url)) as job:
        await update(job)
        later = asyncio.create_task(submit(job, 2, "later"))
        assert await submit(job, 2, "next") == played["next"]
        assert not model.repeated
        assert await submit(job, 2, "trained") != played["trained"]
        assert not later.done(), "the weights of step 2 have sampled it"
        await update(job)
        assert await later == played["later"]
        await job.checkpoint()
    assert {prompt for prompt, _ in model.repeated} == {"trained/0", "trained/1"}
    assert "has not committed" not in caplog.text


@pytest.mark.parametrize(("folder", "created"), [("~/a/b/job", ["a", "b"]), ("~/typo/job", [])])
def test_only_a_folder_within_verls_own_is_created(tmp_path, monkeypatch, folder, created):
    monkeypatch.setenv("HOME", str(tmp_path))
    settings(folder=folder).create_verl_folder({"trainer": {"default_local_dir": "~/a/b"}})
    assert [path.name for path in tmp_path.rglob("*")] == created


def test_a_job_that_goes_back_forgets_its_submitted_groups(model, tmp_path):
    def submit(job, step):
        groups = job.call(lambda: job.in_thread.begin(step, "", is_fresh=None))
        assert job.in_thread.admit("a", 1) == step
        return job.call(lambda: groups.submit("a", {"name": "a"}, 1, {}))[0].id

    with BlockingSubmittingJob(tmp_path, **options(model.url)) as job:
        first = submit(job, 1)
        job.checkpoint()
        job.call(lambda: job.in_thread.move_to(2))
        assert not job.in_thread.is_at_checkpoint()
        job.checkpoint()
        assert job.in_thread.is_at_checkpoint()
    with BlockingSubmittingJob(tmp_path, step=1, **options(model.url)) as job:
        assert submit(job, 1) != first
