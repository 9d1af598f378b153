"""`check_loop`, which tests an agent in this process if it can, and otherwise in a drill."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Sequence
from typing import Any

from attrs import evolve, field, frozen

from quiesce._servers.http.listening import serving
from quiesce._servers.runs.options import Loop
from quiesce._testing.drill.playing import drilling, model_calls
from quiesce._testing.drill.report import Crash, Interruption
from quiesce._testing.drill.servers import CALL_HEADER, Play
from quiesce._testing.loop_check.in_process import LoopCheck
from quiesce._testing.loop_check.model import Model, ScriptedModel, numbered
from quiesce._testing.loop_check.report import (
    EXACT,
    RAN_AGAIN,
    STARTED_OVER,
    WRONG,
    LoopReport,
    RestoreResult,
)
from quiesce._testing.loop_check.servers import MakeResource
from quiesce._testing.reruns import describe_loss, result_difference
from quiesce._testing.steady_requests import deterministic
from quiesce.fsm.ports.importing import import_object
from quiesce.fsm.ports.logs import logger
from quiesce.jobs.agents import Agent, CommandAgent, TerminalAgent, loop_of
from quiesce.jobs.errors import JobError
from quiesce.jobs.launching.servers import ServerSpec, model_urls, server_specs
from quiesce.jobs.playing.controllers import with_generation
from quiesce.jobs.tools import Tools
from quiesce.jobs.verifiers_agent import VerifiersAgent
from quiesce.participants.gym.protocol.forecast import RUN_AGAIN
from quiesce.participants.gym.protocol.wire import describe_reason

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
        drill = _DrillCheck(name, loop, tools or {}, model, url, depends_on_time, limit_s)
        try:
            report = asyncio.run(drill.run(task or {}))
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
            limit_s,
            model_url=url,
            keep_replies=needs_job,
        )
        report = check.run()
        is_lenient = takes_http and check.needs_new_ids and not strict
        if is_lenient and _fails(report, may_start_over):
            replayed = evolve(check, ignores_effects=True).run()
            if not _fails(replayed, may_start_over):
                log.warning(
                    "This loop differs when it runs again, and fails with strict=True. %s", report
                )
                return report
    if _fails(report, may_start_over):
        raise AssertionError(str(report) if report.cuts else f"{report.loop} never calls the model")
    return report


def _fails(report: LoopReport, may_start_over: bool) -> bool:
    loses_work = report.count(STARTED_OVER) > 0 and not may_start_over
    return not report.cuts or report.count(WRONG) > 0 or loses_work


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


@frozen
class _DrillCheck:
    """Kills a job's real servers at each model call of an agent."""

    name: str
    agent: Agent
    tools: Tools
    model: Model
    model_url: str = field(repr=False)
    depends_on_time: bool
    limit_s: float

    async def run(self, task: dict[str, Any]) -> LoopReport:
        compares = not (self.depends_on_time or isinstance(self.model, str))
        async with self._specs() as specs, drilling(specs, {0: task}) as drill:
            results = []
            for _ in range(1 + compares):  # A second run shows which fields of a result vary.
                whole = await asyncio.wait_for(drill.play(Play(0)), self.limit_s)
                if whole.error is not None:
                    raise JobError(f"It fails even without a save or restore: {whole.error}")
                results.append(whole.result)
            rows = drill.captured(whole.rollout_id)
            cuts = []
            for call in range(1, model_calls(whole) + 1):
                crashing = drill.crash(Interruption.MODEL_CALL, [Play(0, call=call)])
                try:
                    crashes, _ = await asyncio.wait_for(crashing, 2 * self.limit_s)
                except TimeoutError:
                    why = f"it did not end within {2 * self.limit_s:g} s"
                    cuts.append(RestoreResult(call - 1, WRONG, why))
                    break
                cuts += [_judge(crash, results if compares else []) for crash in crashes]
        without_tokens = sum(not row.get("token_ids") for row in rows)
        return LoopReport(self.name, tuple(cuts), without_tokens)

    @contextlib.asynccontextmanager
    async def _specs(self) -> AsyncIterator[list[ServerSpec]]:
        """Yield the job's servers, with policy servers that call `model` and not `model_url`."""
        async with contextlib.AsyncExitStack() as stack:
            if isinstance(self.model, str):
                upstream = self.model
            else:
                app = numbered(ScriptedModel(self.model), CALL_HEADER)
                upstream = await stack.enter_async_context(serving(app, 0))
            options = {"token_mode": "off"}
            ours = server_specs(agent=self.agent, model=upstream, tools={}, policy_options=options)
            theirs = server_specs(
                agent=self.agent, model=self.model_url, tools=self.tools, waits_for_start=False
            )
            policies = [spec for spec in ours if spec.kind == "policy"]
            yield policies + [spec for spec in theirs if spec.kind != "policy"]


def _judge(crash: Crash, results: Sequence[Any]) -> RestoreResult:
    if crash.start_over_reason:
        return RestoreResult(crash.turns, STARTED_OVER, describe_reason(crash.start_over_reason))
    if crash.loses_work:
        return RestoreResult(
            crash.turns, STARTED_OVER, describe_loss(crash.saved.journal, crash.journal)
        )
    if problem := result_difference(crash.reply, results):
        return RestoreResult(crash.turns, WRONG, problem)
    why = crash.outcomes().get(RUN_AGAIN, "")
    return RestoreResult(crash.turns, RAN_AGAIN if why else EXACT, why)
