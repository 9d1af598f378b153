"""`check_loop`, which tests an agent in this process if it can, and otherwise in a drill."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any

from attrs import evolve

from quiesce.checks.drill.check import EQUAL_RESULTS
from quiesce.checks.drill.each_call import DEFAULT_MODEL_URL, EachCallTrial
from quiesce.checks.loop_check.in_process import LoopCheck
from quiesce.checks.loop_check.model import Model
from quiesce.checks.loop_check.report import (
    LoopReport,
    has_failed,
)
from quiesce.checks.steady_requests import MakeResource, deterministic
from quiesce.integrations.verifiers import VerifiersAgent
from quiesce.jobs.agents import Agent, CommandAgent, TerminalAgent, loop_of
from quiesce.jobs.launching.servers import model_urls
from quiesce.jobs.playing.controllers import with_generation
from quiesce.jobs.tools import Tools
from quiesce.servers.runs.options import Loop
from quiesce.util.importing import import_object
from quiesce.util.logs import logger

log = logger("quiesce.job")


def check_loop(
    loop: Agent,
    task: dict[str, Any] | None = None,
    *,
    model: Model,
    servers: Sequence[MakeResource] = (),
    may_start_over: bool = False,
    depends_on_time: bool = False,
    limit_s: float = 60.0,
    model_url: str | None = None,
    tools: Tools | None = None,
    strict: bool = False,
) -> LoopReport:
    """Test that an agent loop continues after a restore as if nothing had happened.

    The loop runs to its end once. Then, for each model call, it is saved at that call, restored
    into new servers and finished. The result, the calls and the tools' effects must equal those of
    the first run. A loop that runs again after a restore must keep its replies and its result.

    An agent with a sandbox, with `tools` or with a real model, and a `VerifiersAgent`, run in a
    job's worker processes, which are killed at each call. The replies, the results and the calls
    that the tools have received are compared.

    Args:
        loop: Any agent that `Job` takes, or a loop as `AgentServer` takes it.
        task: The task to give it.
        model: The model's replies in order, each a text, one or more `ToolCall`s, a complete reply
            as a dict, or an `httpx.Response`. It may also be a function of the request and the
            call's number, which starts at 1. With a real server's URL, results are not compared.
        servers: For each resource server that the loop calls, a function that creates it from a
            snapshot root and a token.
        may_start_over: Accept restores that make the rollout start over, or lose replies.
        depends_on_time: Set it if the loop behaves differently when a reply takes longer. Then only
            what it did before the save is compared.
        limit_s: The time limit of each run.
        model_url: The URL at which the agent's own clients call the model, as `Job` gets it. Those
            calls go to `model` instead. The default is http://127.0.0.1:8000/v1.
        tools: The agent's tools as `Job` takes them, in place of `servers`.
        strict: Also fail a `loop(task, http)` that differs only because its processes or files make
            it run again, with new ids and times. Without this, such a loop passes with a warning.

    Returns:
        The report, with a verdict for each restore.

    Raises:
        AssertionError: A restored run is wrong or starts over, the loop never calls the model, or
            it fails by itself. The message has the report.
    """
    agent: Any = import_object(loop) if isinstance(loop, str) else loop
    name = getattr(agent, "__name__", type(agent).__name__)
    url = model_urls(model_url or (model if isinstance(model, str) else DEFAULT_MODEL_URL))[0]
    has_processes = isinstance(agent, CommandAgent | TerminalAgent | VerifiersAgent)
    if has_processes or tools or isinstance(model, str):
        if servers:
            raise ValueError(
                f"{name} is checked in worker processes, which cannot use `servers`. Pass `tools`, "
                "as you do to a Job."
            )
        compares = not (depends_on_time or isinstance(model, str))
        trial = EachCallTrial(name, model, limit_s, compares=compares)
        if compares:  # Further runs show what varies by itself.
            trial.references = 2
            trial.max_undisturbed = EQUAL_RESULTS
        report = trial.report(loop, task or {}, tools or {}, url)
    else:
        takes_http = _takes_http(agent)
        needs_job = not (takes_http and inspect.iscoroutinefunction(agent))
        check = LoopCheck(
            _named_loop(loop_of(agent) if needs_job else agent, name),
            (task or {}) if takes_http else with_generation(task or {}, 0),
            model,
            [deterministic(make) for make in servers],
            depends_on_time,
            limit_s=limit_s,
            model_url=url,
        )
        report = check.run()
        is_lenient = takes_http and check.needs_new_ids and not strict
        if is_lenient and _fails(report, may_start_over):
            replayed = evolve(check, ignores_effects=True, references=1).run()
            if not _fails(replayed, may_start_over):
                log.warning(
                    "This loop differs when it runs again, and fails with strict=True. %s", report
                )
                return report
    if _fails(report, may_start_over):
        raise AssertionError(str(report) if report.cuts else f"{report.loop} never calls the model")
    return report


def _fails(report: LoopReport, may_start_over: bool) -> bool:
    return not report.cuts or has_failed(report.cuts, may_start_over)


class _Task(dict[str, Any]):
    """Has a `generation` for a job's agent, but no extra key for a loop that unpacks its task."""

    def __missing__(self, key: str) -> int:
        if key != "generation":
            raise KeyError(key)
        return 0


def _named_loop(inner: Loop, name: str) -> Loop:
    async def loop(task: dict[str, Any], http: Any) -> Any:
        return await inner(_Task(task), http)

    loop.__name__ = name
    return loop


def _takes_http(agent: Any) -> bool:
    """Return whether the agent has the arguments of an `AgentServer`'s `loop(task, http)`."""
    if not callable(agent):
        return False
    signature = inspect.signature(agent)
    try:
        *_, last = signature.bind("task", "http").arguments
    except TypeError:
        return False
    default = signature.parameters[last].default
    return default is None or default is inspect.Parameter.empty
