"""Reads what a job needs from verl's configuration, and refuses what it cannot do right."""

from __future__ import annotations

import inspect
import math
import re
import secrets
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

from attrs import frozen

from quiesce.fsm.ports.config import Duration, seconds
from quiesce.jobs.job import Job
from quiesce.models.sampling import NEUTRAL, Parameters, checked_sampling
from quiesce.participants.controller.training_rows import digest
from quiesce.storage.journal.values import plain_task
from quiesce.util.json_values import finite
from quiesce.util.logs import logger
from quiesce.util.parsing import check_choice

log = logger("quiesce.job")

TESTED_RELEASE = "0.10.0"
ROLLOUT = "actor_rollout_ref.rollout"
MODEL = "actor_rollout_ref.model"
VLLM = f"{ROLLOUT}.engine_kwargs.vllm"
MODES = ("sync", "colocate_async", "separate_async")
GREEDY = {"temperature": 0, "top_p": 1, "top_k": -1}
# The arguments of `Job` that verl decides, with the setting to use instead.
_TAKEN = {
    "model": ROLLOUT,
    "group_size": f"{ROLLOUT}.n",
    "tasks": "data.train_files",
    "epochs": "trainer.total_epochs",
    "if_other": "data.train_files",
    "step": "trainer.resume_mode",
    "on_error": "quiesce.failed_reward",
    "max_masked": "quiesce.failed_reward",
    "sampling": f"{ROLLOUT}.temperature, top_p and top_k",
}
_OWN = ("fresh_rollouts", "generations", "pause_timeout_s")
# These decide what a rollout is like, or which weights a version stands for. The tools are left
# out, because their addresses may change at each start.
_RECIPE = (
    f"{MODEL}.path",
    "actor_rollout_ref.actor.optim.lr",
    "algorithm",
    "data.train_batch_size",
    "trainer.v1",
    "quiesce.agent",
    "quiesce.trained_models",
    "quiesce.timeout_s",
)
# The keys of verl's section `rollout` that may differ from their defaults, with all that is below
# them. verl applies some others only to its own calls, and each release adds more.
_KNOWN = (
    # The job applies or checks these.
    "name", "n", "temperature", "top_p", "top_k", "prompt_length", "response_length",
    "val_kwargs.n", "val_kwargs.temperature", "val_kwargs.top_p", "val_kwargs.top_k",
    "agent.num_workers", "agent.agent_loop_manager_class", "external_kv_cache_invalidation",
    "prometheus",
    # These set up the servers, so they hold for HTTP calls too.
    "nnodes", "n_gpus_per_node", "tensor_model_parallel_size", "data_parallel_size",
    "expert_parallel_size", "pipeline_model_parallel_size", "gpu_memory_utilization",
    "standalone_gpu_memory_utilization", "dtype", "quantization", "load_format", "seed",
    "enforce_eager", "cudagraph_capture_sizes", "max_model_len", "max_num_seqs",
    "max_num_batched_tokens", "enable_chunked_prefill", "enable_prefix_caching", "logprobs_mode",
    "scheduling_policy", "limit_images", "mtp", "engine_kwargs", "ray_actor_max_concurrency",
    "disable_log_stats", "profiler", "trace",
    # These concern the transfer of weights, or the trainer.
    "checkpoint_engine.backend", "checkpoint_engine.update_weights_bucket_megabytes",
    "checkpoint_engine.engine_kwargs", "checkpoint_engine.custom_backend_module",
    "free_cache_engine", "enable_sleep_mode", "multi_stage_wake_up", "layered_summon",
    "layer_name_map", "calculate_log_probs", "log_prob_micro_batch_size",
    "log_prob_micro_batch_size_per_gpu", "log_prob_use_dynamic_bsz",
    "log_prob_max_token_len_per_gpu", "custom",
    # These describe verl's agent loops, which the agent replaces.
    "multi_turn", "agent.default_agent_loop", "agent.agent_loop_config_path",
    # With vLLM, verl's own rollouts ignore these too.
    "do_sample", "val_kwargs.do_sample", "repetition_penalty", "over_sample_rate",
    "skip_tokenizer_init",
)  # fmt: skip
Generations = Literal["finish", "abort"]  # verl would abort the frozen ones


@frozen
class Settings:
    """The settings of one verl run that concern its job.

    Attributes:
        job_options: The arguments of `Job`, apart from `model` and `step`.
        recipe: A digest of what a saved group must have in common with this run to be used in it.
        fresh_rollouts: None means only if verl goes back.
    """

    mode: str
    job_options: dict[str, Any]
    validation_sampling: Parameters
    group_size: int
    validation_group_size: int
    prompt_length: int
    response_length: int
    recipe: str
    filter_metric: str | None
    fresh_rollouts: bool | None
    generations: Generations
    pause_timeout_s: Duration

    @classmethod
    def of(
        cls, config: Mapping[str, Any], options: Mapping[str, Any], defaults: Mapping[str, Any]
    ) -> Settings:
        """Read verl's `config`, whose section `quiesce` is `options`. Raises ValueError.

        `defaults` is the section `rollout` as it would be if the user had changed nothing in it.
        """
        _check_supported(config, defaults)
        _check_names(options)
        failed_reward = options.get("failed_reward")
        if failed_reward is not None and finite(failed_reward) is None:
            raise ValueError(f"quiesce.failed_reward must be a number, not {failed_reward!r:.80}.")
        fresh_rollouts = options.get("fresh_rollouts")
        if not isinstance(fresh_rollouts, bool | None):
            raise ValueError(
                f"quiesce.fresh_rollouts must be true or false, not {fresh_rollouts!r:.80}."
            )
        generations = options.get("generations", "finish")
        check_choice("quiesce.generations", generations, Generations)
        rollout = _get(config, ROLLOUT)
        trainer = _get(config, "trainer.v1")
        mode = trainer["trainer_mode"]
        batch_size = _get(config, "data.train_batch_size")
        # verl plays all the prompts that it has sent at once.
        batches = 1 + (_get(trainer, f"{mode}.num_warmup_batches") or 0)
        filter_groups = _get(config, "algorithm.filter_groups") or {}
        job_options = {
            "folder": Path(_get(config, "trainer.default_local_dir"), "quiesce"),
            "workers": rollout["agent"]["num_workers"],
            "concurrency": max(256, math.ceil(batches * batch_size * rollout["n"])),
            **{name: value for name, value in options.items() if name not in _OWN},
            **({"fresh_rollouts": False} if fresh_rollouts is False else {}),
            "sampling": _sampling(rollout),
            "policy_options": _policy_options(rollout, options.get("policy_options", {})),
        }
        recipe = [job_options["sampling"], *(_get(config, path) for path in _RECIPE)]
        if options.get("max_turns"):  # Without it, the groups of earlier releases still fit.
            recipe.append(options["max_turns"])
        return cls(
            mode=mode,
            job_options=job_options,
            validation_sampling=_sampling(rollout["val_kwargs"]),
            group_size=rollout["n"],
            validation_group_size=rollout["val_kwargs"]["n"],
            prompt_length=rollout["prompt_length"],
            response_length=rollout["response_length"],
            recipe=digest(plain_task(recipe)),
            filter_metric=filter_groups.get("metric") if filter_groups.get("enable") else None,
            fresh_rollouts=fresh_rollouts,
            generations=generations,
            pause_timeout_s=seconds(
                "quiesce.pause_timeout_s", options.get("pause_timeout_s", 3600)
            ),
        )

    def create_verl_folder(self, config: Mapping[str, Any]) -> None:
        """Create verl's folder if the job's is in it. verl does so only at its first checkpoint."""
        own = Path(_get(config, "trainer.default_local_dir")).expanduser().absolute()
        folder = self.job_options["folder"]
        if isinstance(folder, str | Path):
            path = Path(folder).expanduser().absolute()
            if path.is_relative_to(own):
                path.parent.mkdir(parents=True, exist_ok=True)


def check_release(release: str) -> None:
    """Raise ValueError if this release of verl is too old, and warn if it is untested."""
    if _minor_release(release) < _minor_release(TESTED_RELEASE):
        raise ValueError(
            f"quiesce.verl cannot run on verl {release}. Install verl=={TESTED_RELEASE}."
        )
    if release != TESTED_RELEASE:
        log.warning(
            "quiesce.verl is tested with verl %s, and this is %s. It relies on private methods of "
            "verl's trainer, and on the defaults of its rollout settings. Install verl==%s, or "
            "compare a few steps with verl's own agent loop.",
            *(TESTED_RELEASE, release, TESTED_RELEASE),
        )


def _minor_release(release: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", release)[:2]]


def _get(config: Any, path: str) -> Any:
    for name in path.split("."):
        config = (config or {}).get(name)
    return config


def _sampling(section: Mapping[str, Any]) -> Parameters:
    # verl's own agent loops use no other parameter, and its recomputed logprobs ignore them.
    return checked_sampling({**NEUTRAL, **{name: section[name] for name in GREEDY}})


def _policy_options(rollout: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    # verl resets the prefix caches itself, and its servers have no route for that.
    options = {"reset_cache": False, **own}
    if rollout.get("external_kv_cache_invalidation") == "salt":
        # verl then keeps the external KV store, and salts only its own calls. The store may outlive
        # this start and serve other runs, where the same version stands for other weights.
        salt = {"cache_salt": f"{secrets.token_hex(16)}:{{version}}"}
        options["versioned_fields"] = {**(own.get("versioned_fields") or {}), **salt}
    return options


def _unknown_changes(
    section: Mapping[str, Any], defaults: Mapping[str, Any], prefix: str = ""
) -> Iterator[tuple[str, Any]]:
    """Yield the path and the default of each changed rollout setting that is not in `_KNOWN`."""
    for name, value in section.items():
        path = f"{prefix}{name}"
        default = defaults.get(name)
        if path in _KNOWN or value == default:
            continue
        if isinstance(value, Mapping) and isinstance(default, Mapping):
            yield from _unknown_changes(value, default, f"{path}.")
        else:
            yield path, default


def _check_names(options: Mapping[str, Any]) -> None:
    if not options.get("agent"):
        raise ValueError("quiesce needs an agent. Add the setting +quiesce.agent=module:function.")
    known = sorted({*inspect.signature(Job).parameters, *_OWN} - _TAKEN.keys())
    for name in options:
        if name in _TAKEN:
            raise ValueError(f"verl decides quiesce.{name}. Remove it, and use {_TAKEN[name]}.")
        if name not in known:
            raise ValueError(f"There is no setting quiesce.{name}. Use {', '.join(known)}.")


def _check_supported(config: Mapping[str, Any], defaults: Mapping[str, Any]) -> None:
    """Raise ValueError with every setting under which a job might give wrong rows, or none."""

    def get(path: str) -> Any:
        return _get(config, path)

    mode = get("trainer.v1.trainer_mode")
    has_lora = get(f"{MODEL}.lora_rank") or get(f"{MODEL}.lora.rank")
    served_names = get(f"{VLLM}.served_model_name")
    served_names = [served_names] if isinstance(served_names, str) else served_names
    monitored_name = (get(f"{ROLLOUT}.prometheus.served_model_name") or "").rpartition("/")[2]
    is_renamed = served_names and monitored_name and list(served_names) != [monitored_name]
    has_own_tokenizer = get(f"{MODEL}.tokenizer_path") not in (None, get(f"{MODEL}.path"))
    refusals = [
        (
            mode not in MODES,
            f"It is unknown when the mode {mode} changes the weights. Set trainer.v1.trainer_mode "
            f"to one of {', '.join(MODES)}.",
        ),
        (
            get(f"{ROLLOUT}.name") != "vllm",
            f"Only verl's vLLM servers are supported. Set {ROLLOUT}.name=vllm.",
        ),
        (
            get(f"{ROLLOUT}.external_kv_cache_invalidation") not in ("reset", "salt"),
            "HTTP calls might read the KV cache of older weights. Set "
            f"{ROLLOUT}.external_kv_cache_invalidation to reset or salt.",
        ),
        (
            mode == "separate_async"
            and get("trainer.v1.separate_async.hybrid_rollout.enable_switch"),
            "The job calls only the standalone servers. Turn "
            "trainer.v1.separate_async.hybrid_rollout.enable_switch off.",
        ),
        (
            has_lora and not get(f"{MODEL}.lora.merge"),
            "HTTP calls would sample the base model, without the LoRA adapter. Set "
            f"{MODEL}.lora.merge=true.",
        ),
        (
            get(f"{MODEL}.custom_chat_template") and not get(f"{VLLM}.chat_template"),
            f"vLLM would ignore {MODEL}.custom_chat_template. Set {VLLM}.chat_template too.",
        ),
        (
            get("data.apply_chat_template_kwargs")
            and not get(f"{VLLM}.default_chat_template_kwargs"),
            "vLLM would ignore data.apply_chat_template_kwargs. Set "
            f"{VLLM}.default_chat_template_kwargs too.",
        ),
        (
            has_own_tokenizer and not get(f"{VLLM}.tokenizer"),
            f"vLLM would ignore {MODEL}.tokenizer_path. Set {VLLM}.tokenizer too.",
        ),
        (
            get(f"{ROLLOUT}.prometheus.enable") and is_renamed,
            f"With {ROLLOUT}.prometheus.enable, the servers would call the model {monitored_name}, "
            f"and refuse the agent's calls. Give {ROLLOUT}.prometheus.served_model_name and "
            f"{VLLM}.served_model_name the same name, without a slash.",
        ),
        (
            get("reward.reward_model.enable")
            and not get("reward.reward_model.enable_resource_pool"),
            "A colocated reward model would replace the agent's rewards, and put the servers to "
            "sleep unannounced. Set reward.reward_model.enable_resource_pool=true.",
        ),
        (
            get("distillation.enabled"),
            "A teacher scores only the last sequence of a rollout. Turn distillation.enabled off.",
        ),
    ]
    reasons = [reason for applies, reason in refusals if applies]
    reasons += [
        f"The job's HTTP calls and rows are not known to honour {ROLLOUT}.{path}. Leave it at its "
        f"default, which is {default!r:.80}."
        for path, default in _unknown_changes(get(ROLLOUT), defaults)
    ]
    if reasons:
        raise ValueError("\n".join(["quiesce.verl cannot run with these settings.", *reasons]))
