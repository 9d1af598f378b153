"""The settings that `Job` and `quiesce run` share.

The command's options and docs/reference/job.md are made from this table, and
tests/jobs/test_shared_settings.py holds both entry points to it.
"""

from __future__ import annotations

from typing import NamedTuple

REQUIRED = ...


class Setting(NamedTuple):
    """One setting. Its key in `SHARED` is its flag.

    Attributes:
        argument: The argument of `Job`.
        metavar: What the flag takes, or "" if it is a switch.
        meaning: The flag's help.
        page: Where docs/reference explains it.
        example: A value of the argument, if its form differs from the flag's.
    """

    argument: str
    metavar: str
    meaning: str
    page: str
    job_default: object = None
    run_default: object = None
    example: str = ""


SHARED = {
    "--out": Setting(
        "folder",
        "FOLDER",
        "where everything is saved; use it again to continue",
        "storage.md#the-roots-path",
        job_default=REQUIRED,
        run_default=REQUIRED,
    ),
    "--bucket": Setting(
        "folder",
        "URL",
        "save to a bucket too, to continue on a machine whose folder is empty",
        "storage.md#save-to-a-bucket",
        example="BucketStore(URL, staging=FOLDER)",
    ),
    "--agent": Setting(
        "agent",
        "MODULE:FUNCTION",
        "a function of a task, async or blocking",
        "../guide/agents.md",
        job_default=REQUIRED,
        run_default=REQUIRED,
    ),
    "--model": Setting(
        "model",
        "URL",
        "the base URL of the model server, or several for replicas",
        "model-servers.md#several-model-servers",
        job_default=REQUIRED,
        run_default="$OPENAI_BASE_URL",
    ),
    "--api-key-env": Setting(
        "api_key",
        "NAME",
        "the variable with the model's key",
        "cli.md#keys",
        run_default="OPENAI_API_KEY",
        example="os.environ[NAME]",
    ),
    "--model-name": Setting(
        "policy_options",
        "NAME",
        "replace the model's name in the agent's calls",
        "cli.md#the-models-name",
        example='{"model_name": NAME}',
    ),
    "--trained-model": Setting(
        "trained_models",
        "NAME",
        "the agent's names for the policy, if its server has a judge too; only their calls count",
        "rows.md#judges-and-other-models",
    ),
    "--sampling": Setting(
        "sampling",
        "NAME=NUMBER",
        "replace parameters in the policy's calls, such as temperature=0",
        "rows.md#sampling",
        example="{NAME: NUMBER}",
    ),
    "--no-call-retries": Setting(
        "agent_options",
        "",
        "give the agent the errors of models, judges and tools, instead of waiting",
        "failures.md#failed-calls-in-a-job",
        example='{"call_retries": False}',
    ),
    "--tool": Setting(
        "tools",
        "NAME=APP",
        "a name or URL that the agent calls, and MODULE:APP or a running server's URL",
        "../guide/agents.md#tools",
        example="{NAME: APP}",
    ),
    "--fast-restore": Setting(
        "agent_options",
        "",
        "after a crash, give rollouts their saved replies at once; for rewards that ignore time",
        "replay.md#after-a-crash",
        example='{"fast_restore": True}',
    ),
    "--clock": Setting(
        "clock",
        "{active,real}",
        "whether the clock of a replayed tool leaves out downtime, or is the 'real' one",
        "agent-code.md#the-clock-of-a-replayed-tool",
        job_default="active",
        run_default="active",
    ),
    "--samples": Setting(
        "group_size",
        "N",
        "rollouts for each task",
        "results.md#rows",
        job_default=1,
        run_default=1,
    ),
    "--timeout": Setting(
        "timeout_s",
        "TIME",
        "each rollout's time, such as 30m; a function then fails, and a program is checked",
        "failures.md#rollouts-that-hang-or-kill-their-worker",
    ),
    "--max-turns": Setting(
        "max_turns",
        "N",
        "each rollout's turns; at a further call a function fails, and a program is checked",
        "failures.md#the-turn-limit",
    ),
    "--failed-reward": Setting(
        "failed_reward",
        "R",
        "the reward of a failed rollout",
        "results.md#what-a-score-covers",
    ),
    "--rescore": Setting(
        "rescore",
        "",
        "compute saved results again from the model's recorded replies",
        "check-loop.md#fix-a-grader",
        job_default=False,
        run_default=False,
        example="True",
    ),
    "--concurrency": Setting(
        "concurrency",
        "N",
        "rollouts at once; a run with a sandbox has 4 by default",
        "failures.md#too-many-open-files",
        job_default=256,
        run_default=32,
    ),
    "--workers": Setting(
        "workers",
        "N",
        "processes that run agents",
        "job.md#workers",
        job_default=1,
        run_default=1,
    ),
    "--ray": Setting(
        "cluster",
        "ADDRESS",
        "run the workers on a Ray cluster: auto, or the head's HOST:PORT",
        "../guide/cluster.md",
    ),
    "--config": Setting(
        "config",
        "KEY=VALUE",
        "change how it saves, such as keep_latest=3 or snapshot_attempt_interval_s=1m",
        "job.md#configuration",
        example="{KEY: VALUE}",
    ),
}
