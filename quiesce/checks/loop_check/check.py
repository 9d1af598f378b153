"""`check_loop`, which tests an agent in this process if it can, and otherwise in a drill."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Any

from attrs import evolve

from quiesce.checks.drill.playing import drilling, model_calls
from quiesce.checks.drill.report import Interruption
from quiesce.checks.drill.servers import CALL_HEADER, Play
from quiesce.checks.driver import InterruptedPlay, TaskTrial, result_difference
from quiesce.checks.loop_check.in_process import LoopCheck
from quiesce.checks.loop_check.model import Model, ScriptedModel, numbered
from quiesce.checks.loop_check.report import (
    EXACT,
    RAN_AGAIN,
    STARTED_OVER,
    LoopReport,
    has_failed,
)
from quiesce.checks.reruns import describe_loss
from quiesce.checks.steady_requests import MakeResource, deterministic
from quiesce.integrations.verifiers import VerifiersAgent
from quiesce.jobs.agents import Agent, CommandAgent, TerminalAgent, loop_of
from quiesce.jobs.errors import JobError
from quiesce.jobs.launching.servers import ServerSpec, model_urls, server_specs
from quiesce.jobs.playing.controllers import with_generation
from quiesce.jobs.tools import Tools
from quiesce.participants.gym.protocol.forecast import RUN_AGAIN
from quiesce.participants.gym.protocol.wire import RunReply, describe_reason
from quiesce.servers.http.listening import serving
from quiesce.servers.runs.options import Loop
from quiesce.util.importing import import_object
from quiesce.util.logs import logger

log = logger("quiesce.job")

DEFAULT_MODEL_URL = "http://127.0.0.1:8000"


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
    job's worker processes, which are killed at each call. Only replies and results are compared.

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
        specs = _specs(loop, tools or {}, model, url)
        try:
            report = asyncio.run(_InWorkers(name, limit_s, compares).report(specs, task or {}))
        except JobError as error:
            raise AssertionError(f"{name} cannot be checked. {error}") from None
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
            keep_replies=needs_job,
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


class _InWorkers(TaskTrial[RunReply]):
    """Kills a job's real servers at each model call of an agent."""

    def __init__(self, name: str, limit_s: float, compares: bool) -> None:
        super().__init__(name=name, limit_s=limit_s, restore_limit_s=2 * limit_s)
        self._compares = compares
        # A second run shows which fields of a result vary.
        self.references = self.max_undisturbed = 1 + compares

    async def report(
        self, specs: contextlib.AbstractAsyncContextManager[list[ServerSpec]], task: dict[str, Any]
    ) -> LoopReport:
        async with specs as servers, drilling(servers, {0: task}) as self._drill:
            cuts = await self.verdicts()
        return LoopReport(self.name, cuts, sum(not row.get("token_ids") for row in self._rows))

    async def play(self) -> RunReply:
        reply = await self._drill.play(Play(0))
        if reply.error is not None:
            raise JobError(f"It fails even without a save or restore: {reply.error}")
        self._rows = self._drill.captured(reply.rollout_id)
        return reply

    def points(self) -> Iterable[int]:
        return range(model_calls(self.reference))

    async def interrupt(self, point: int) -> InterruptedPlay[RunReply] | None:
        crashes, _ = await self._drill.crash(Interruption.MODEL_CALL, [Play(0, call=point + 1)])
        if not (crash := crashes.get(0)):
            return None
        if crash.start_over_reason:
            return InterruptedPlay(
                crash.turns, STARTED_OVER, describe_reason(crash.start_over_reason)
            )
        if crash.loses_work:
            loss = describe_loss(crash.saved.journal, crash.journal)
            return InterruptedPlay(crash.turns, STARTED_OVER, loss)
        why = crash.outcomes().get(RUN_AGAIN, "")
        return InterruptedPlay(crash.turns, RAN_AGAIN if why else EXACT, why, crash.reply)

    def compare(self, run: RunReply) -> str:
        results = [reply.result for reply in self.undisturbed]
        return result_difference(run.result, results) if self._compares else ""


@contextlib.asynccontextmanager
async def _specs(
    agent: Agent, tools: Tools, model: Model, model_url: str
) -> AsyncIterator[list[ServerSpec]]:
    """Yield a job's servers, with policy servers that call `model` and not `model_url`."""
    async with contextlib.AsyncExitStack() as stack:
        if isinstance(model, str):
            upstream = model
        else:
            app = numbered(ScriptedModel(model), CALL_HEADER)
            upstream = await stack.enter_async_context(serving(app, 0))
        options = {"token_mode": "off"}
        ours = server_specs(agent=agent, model=upstream, tools={}, policy_options=options)
        theirs = server_specs(agent=agent, model=model_url, tools=tools, waits_for_start=False)
        policies = [spec for spec in ours if spec.kind == "policy"]
        yield policies + [spec for spec in theirs if spec.kind != "policy"]
