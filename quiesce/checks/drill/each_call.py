"""Drills one task on a scripted model, with an interruption at each of its model calls."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable
from typing import Any

from quiesce.checks.drill.playing import drilling, model_calls
from quiesce.checks.drill.report import Crash, Interruption
from quiesce.checks.drill.servers import CALL_HEADER, Play
from quiesce.checks.driver import InterruptedPlay, TaskTrial
from quiesce.checks.loop_check.model import Model, ScriptedModel, numbered
from quiesce.checks.loop_check.report import EXACT, RAN_AGAIN, STARTED_OVER, LoopReport
from quiesce.checks.reruns import describe_loss
from quiesce.jobs.agents import Agent
from quiesce.jobs.errors import JobError
from quiesce.jobs.launching.servers import server_specs
from quiesce.jobs.tools import Tools
from quiesce.participants.gym.protocol.forecast import RUN_AGAIN
from quiesce.participants.gym.protocol.wire import RunReply
from quiesce.servers.http.listening import serving

DEFAULT_MODEL_URL = "http://127.0.0.1:8000"


class EachCallTrial(TaskTrial[RunReply]):
    """Ends a job's servers at each model call of an agent. Its points are the calls' numbers.

    Args:
        model: The scripted replies, or the URL of a real model.
        compares: Whether to compare results and the tools' calls, besides the replies.
    """

    interruption = Interruption.MODEL_CALL

    def __init__(self, name: str, model: Model, limit_s: float, *, compares: bool = True) -> None:
        super().__init__(name=name, limit_s=limit_s, restore_limit_s=2 * limit_s)
        self._model = model
        self._compares = compares

    def report(
        self, agent: Agent, task: dict[str, Any], tools: Tools, model_url: str = DEFAULT_MODEL_URL
    ) -> LoopReport:
        """Run the drill. The agent's calls to `model_url` go to the model.

        Raises:
            AssertionError: The agent fails by itself, or its servers cannot play it.
        """
        try:
            return asyncio.run(self._report(agent, task, tools, model_url))
        except JobError as error:
            raise AssertionError(f"{self.name} cannot be checked. {error}") from None

    async def _report(
        self, agent: Agent, task: dict[str, Any], tools: Tools, model_url: str
    ) -> LoopReport:
        async with contextlib.AsyncExitStack() as stack:
            if isinstance(self._model, str):
                upstream = self._model
            else:
                app = numbered(ScriptedModel(self._model), CALL_HEADER)
                upstream = await stack.enter_async_context(serving(app, 0))
            options = {"token_mode": "off"}
            ours = server_specs(agent=agent, model=upstream, tools={}, policy_options=options)
            theirs = server_specs(agent=agent, model=model_url, tools=tools, waits_for_start=False)
            specs = [spec for spec in ours if spec.kind == "policy"]
            specs += [spec for spec in theirs if spec.kind != "policy"]
            self._drill = await stack.enter_async_context(drilling(specs, {0: task}))
            cuts = await self.verdicts()
        return LoopReport(self.name, cuts, sum(not row.get("token_ids") for row in self._rows))

    async def play(self) -> RunReply:
        reply = await self._drill.play(Play(0))
        if reply.error is not None:
            raise JobError(f"It fails even without a save or restore: {reply.error}")
        self._rows = self._drill.captured(reply.rollout_id)
        return reply

    def points(self) -> Iterable[int]:
        return range(1, model_calls(self.reference) + 1)

    async def interrupt(self, point: int) -> InterruptedPlay[RunReply] | None:
        crashes, _ = await self._drill.crash(self.interruption, [Play(0, call=point)])
        return self.judge(point, crashes[0]) if crashes else None

    def judge(self, point: int, crash: Crash) -> InterruptedPlay[RunReply]:  # noqa: ARG002
        """Return the verdict on a crash at this call, before its run is compared."""
        if crash.start_over_reason:
            why = self._drill.why_started_over(crash)
            return InterruptedPlay(crash.turns, STARTED_OVER, why)
        if crash.loses_work:
            loss = describe_loss(crash.saved.journal, crash.journal)
            return InterruptedPlay(crash.turns, STARTED_OVER, loss)
        why = crash.outcomes().get(RUN_AGAIN, "")
        return InterruptedPlay(crash.turns, RAN_AGAIN if why else EXACT, why, crash.reply)

    def compare(self, run: RunReply) -> str:
        return self._drill.difference(run, self.undisturbed) if self._compares else ""
