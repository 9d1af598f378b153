"""Lets a rollout whose call hangs or kills a tool's process fail alone."""

from __future__ import annotations

from functools import partial
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

from starlette.responses import Response

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import ends, recovery, wire
from quiesce.replay import executing
from quiesce.servers.agent.activity import ActivityRecord, Findings, HistoryId
from quiesce.servers.agent.watchdog import RunWatch, Watchdog
from quiesce.servers.http.asgi import App, encoded, parse_caller
from quiesce.servers.resource.calls import headers_in


class WatchedTool:
    """An ASGI wrapper that publishes whose call executes, and refuses the calls of culprits."""

    def __init__(
        self, app: App, record: ActivityRecord, findings: Findings, limit_s: float | None
    ) -> None:
        self._app = app
        self._watchdog = Watchdog(record)
        self._culprits = findings.culprits
        self._limit_s = limit_s
        error = findings.error_if_resampled
        self._suspects = {findings.suspects[0].history: quote(error.message)} if error else {}

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        history = _caller_of(scope)
        if history is None:
            await self._app(scope, receive, send)
        elif (culprit := self._culprits.get(history)) and not culprit.progress.is_over:
            headers = {ends.CULPRIT: culprit.error.kind}
            await Response(culprit.error.message, 422, headers)(scope, receive, send)
        else:
            if history in self._suspects and recovery.REBUILD not in headers_in(scope):
                send = partial(_send_with_suspicion, send, self._suspects.pop(history))
            self._watchdog.start()
            watch = RunWatch(self._watchdog, history, limit_s=self._limit_s)
            call = SimpleNamespace(watch=watch)
            executing.TOOL_CALL.set(call)
            executing.switch_to(watch)  # The end of the current callback undoes this.
            try:
                await self._app(scope, receive, send)
            finally:
                call.watch = None  # A task that outlives the call may serve other rollouts.
                watch.end()
                watch.update_threads()


async def _send_with_suspicion(send: Any, error: str, message: dict[str, Any]) -> None:
    """Add the suspect's error to a refusal, which means that its session must be built again."""
    is_refusal = message.get("status") == HTTPStatus.CONFLICT
    if is_refusal and wire.REVISION not in headers_in(message):
        headers = [*message["headers"], *encoded([(ends.SUSPECT, error)])]
        message = message | {"headers": headers}
    await send(message)


def _caller_of(scope: Any) -> HistoryId | None:
    if scope["type"] != "http":
        return None
    try:
        caller = parse_caller(headers_in(scope))
    except Refused:
        return None
    return HistoryId(caller.rollout_id, caller.run.incarnation, caller.lineage)
