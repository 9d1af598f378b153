"""The options of `quiesce run` and `quiesce fork`, in the groups that `--help` shows."""

from __future__ import annotations

import argparse
import sys
from typing import Any

from quiesce.cli.command import age_s, at_least, duration_s, finite_number, size_bytes
from quiesce.jobs.shared_settings import REQUIRED, SHARED
from quiesce.run import task_files


def add_run_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s TASKS --agent MODULE:FUNCTION --model URL --out FOLDER [OPTIONS]"
    parser.add_argument(
        "tasks",
        metavar="TASKS",
        help="a JSONL, JSON, CSV, TSV, Parquet or .xlsx file, a folder or glob of such shards, a "
        "save_to_disk folder, or a folder of Harbor tasks",
    )
    parser.add_argument("more_tasks", nargs="*", default=(), help=argparse.SUPPRESS)
    _add_basics(parser)
    _add_selection(parser)
    _add_trials(parser)
    _add_model(parser)
    _add_scores(parser)
    _add_limits(parser)
    _add_tools(parser)
    _add_sandbox(parser)
    _add_program(parser)
    task_files.add_arguments(parser)
    _add_archive(parser)


def add_fork_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("run", help="the folder of a run or a job")
    add("id", help="the rollout to fork, such as p12_g0")
    add("--turn", type=at_least(0), metavar="N", help="turns that the forks share (default: all)")
    add("-n", dest="forks", type=at_least(1, 10_000), metavar="K", help="how many (default: 1)")
    add(
        "--say",
        action="append",
        metavar="TEXT",
        help="the model's next reply in one fork; repeat it for more forks",
    )
    add("--archive-url", metavar="URL", help="the bucket to which the histories were moved")
    group = parser.add_argument_group("what to play (default: as in the run)")
    _add_agent_and_url(group)
    _add_env(group)
    _add_model(parser)
    _add_tools(parser)


def _add_shared(group: argparse._ArgumentGroup, flag: str, *aliases: str, **parsing: Any) -> None:
    """Add an option that `Job` has too, as the table of shared settings describes it."""
    setting = SHARED[flag]
    text = setting.meaning
    if parsing.get("action") == "append":
        text += "; repeatable"
    if setting.metavar and setting.run_default not in (None, REQUIRED):
        text += f" (default: {setting.run_default})"
    parsing |= {"metavar": setting.metavar} if setting.metavar else {"action": "store_true"}
    group.add_argument(flag, *aliases, help=text, **parsing)


def _add_basics(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("what a run needs")
    _add_agent_and_url(group)
    _add_shared(group, "--out")
    _add_shared(group, "--bucket")


def _add_agent_and_url(group: argparse._ArgumentGroup) -> None:
    _add_shared(group, "--agent")
    group.add_argument(
        "--agent-arg",
        dest="agent_arguments",
        action="append",
        type=_parse_name_value,
        metavar="NAME=VALUE",
        help="a keyword argument of the agent's function; repeatable",
    )
    _add_shared(group, "--model", dest="models", action="append")


def _add_selection(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("which tasks (default: all, in order)").add_argument
    add("--limit", type=at_least(1, sys.maxsize), metavar="N", help="only the first N tasks")
    add(
        "--shuffle",
        type=at_least(0),
        nargs="?",
        const=0,
        metavar="SEED",
        help="a random order, so that --limit takes a sample (default seed: 0)",
    )
    add(
        "--only",
        action="extend",
        type=_parse_list,
        metavar="LIST",
        help="indexes from 0, ranges and names, such as 3,10-19 or 'hello-*'",
    )


def _add_trials(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("trying things out, without --out").add_argument
    add(
        "--foreground",
        action="store_true",
        help="only play the first chosen task, with your terminal as input, for breakpoint()",
    )
    add(
        "--drill",
        action="store_true",
        help="only kill and restore a few tasks, and report whether a crash changes their results",
    )


def _add_model(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("the model")
    add = group.add_argument
    _add_shared(group, "--model-name")
    _add_shared(group, "--sampling", action="append", type=_parse_name_number)
    _add_shared(group, "--trained-model", dest="trained_models", action="append")
    _add_shared(group, "--api-key-env")
    add(
        "--openai-base-url",
        choices=["keep", "replace"],
        help="if your OPENAI_BASE_URL is another server: keep it for a judge, or replace it with "
        "--model",
    )
    add("--keep-openai-key", action="store_true", help=argparse.SUPPRESS)  # It is always kept.
    _add_shared(group, "--no-call-retries")


def _add_scores(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("results and failures")
    add = group.add_argument
    _add_shared(group, "--samples", "-n", type=at_least(1))
    add(
        "--pass-reward",
        type=float,
        default=1.0,
        metavar="R",
        help="the least reward that passes, for pass@k (default: 1)",
    )
    _add_shared(group, "--failed-reward", type=finite_number)
    add("--retry-failed", action="store_true", help="start the failed rollouts over")
    _add_shared(group, "--rescore")
    add(
        "--rerun-tools",
        action="store_true",
        help="with --rescore, execute all tools and steps again too",
    )
    add("--keep-going", action="store_true", help="do not stop when every task fails alike")
    add("--token-ids", action="store_true", help="ask the model for token ids and logprobs too")


def _add_limits(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("speed and limits")
    _add_shared(group, "--concurrency", type=at_least(1))
    _add_shared(group, "--timeout", dest="timeout_s", type=duration_s)
    _add_shared(group, "--max-turns", type=at_least(1))
    _add_shared(group, "--config", action="append", type=_parse_name_value)
    _add_shared(group, "--workers", type=at_least(1), default=1)
    _add_shared(group, "--ray")


def _add_tools(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("the agent's tools")
    add = group.add_argument
    _add_shared(group, "--tool", dest="tools", action="append", type=_parse_name_value)
    add(
        "--tool-mode",
        dest="tool_modes",
        action="append",
        type=_parse_name_value,
        metavar="NAME=MODE",
        help="how a tool is saved: replay (the default for an app), stateless, attach or "
        "restart_only",
    )
    add(
        "--forkable",
        action="append",
        metavar="NAME",
        help="this tool finds its sessions by the header x-quiesce-rollout alone; "
        "'sandbox' retains the states of the agent's sandbox",
    )
    add(
        "--parallel-calls",
        action="append",
        metavar="NAME[=off]",
        help="whether one rollout's calls to this tool may overlap, as they do by default",
    )
    add(
        "--tool-reads",
        dest="reads",
        action="append",
        type=_parse_name_value,
        metavar="NAME=PATH",
        help="calls to this path of a tool change nothing, not even the answers to other calls",
    )
    _add_shared(group, "--fast-restore")
    _add_shared(group, "--clock", choices=("active", "real"))


def _add_sandbox(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("a sandbox for each rollout").add_argument
    add("--image", help="the folder that its workspace starts as, or a container image as NAME:TAG")
    add(
        "--sandbox",
        choices=("container", "docker", "gvisor"),
        help="what runs a container image; gvisor restores processes too (default: container)",
    )
    add(
        "--check-tasks",
        action="store_true",
        help="only run the solutions of Harbor tasks in it, and list the tasks that cannot be used",
    )
    add(
        "--reexecute",
        action="store_true",
        help="restore processes by running an --agent's commands again and comparing their output",
    )
    add(
        "--clean-copy",
        action="append",
        metavar="FOLDER",
        help="check or verify in a new sandbox that has only this folder of the agent's",
    )
    add(
        "--reward-key",
        action="append",
        metavar="NAME",
        help="the name in a Harbor task's reward.json that is the reward; repeat it for fallbacks",
    )
    add(
        "--verifier-error-reward",
        type=float,
        metavar="R",
        help="the reward if a Harbor task's verifier gives none (default: 0)",
    )


def _add_program(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("a program in the sandbox, in place of --agent")
    add = group.add_argument
    add("--command", dest="command_line", metavar="LINE", help="a program as the agent")
    add("--check", metavar="LINE", help="a shell command whose success is its reward")
    add(
        "--check-timeout",
        dest="check_timeout_s",
        type=duration_s,
        metavar="TIME",
        help="a check that takes longer has failed (default: 10min)",
    )
    _add_env(group)
    add("--read-only", action="append", metavar="PATH", help="a further path that it sees")


def _add_env(group: argparse._ArgumentGroup) -> None:
    group.add_argument(
        "--env",
        action="append",
        type=_parse_name_value,
        metavar="NAME=VALUE",
        help="a variable for a --command",
    )


def _add_archive(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("stored conversations").add_argument
    add("--archive-size", type=size_bytes, metavar="SIZE", help="limit the kept histories: 20GB")
    add("--archive-age", type=age_s, metavar="AGE", help="delete histories older than this: 7d")
    add("--archive-url", metavar="URL", help="move the histories to a bucket")


def _parse_list(text: str) -> list[str]:
    if items := [item.strip() for item in text.split(",") if item.strip()]:
        return items
    raise argparse.ArgumentTypeError("give an index, a range such as 10-19, or a name")


def _parse_name_value(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not (name and equals):
        raise argparse.ArgumentTypeError("write it as NAME=VALUE")
    return name, value


def _parse_name_number(text: str) -> tuple[str, float]:
    name, _, value = text.partition("=")
    try:
        return name, float(value)
    except ValueError:
        raise argparse.ArgumentTypeError("write it as NAME=NUMBER, such as top_p=0.95") from None
