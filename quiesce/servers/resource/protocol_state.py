"""The part of a session that its protocol holds, and that an app's codec does not know about."""

from __future__ import annotations

from typing import Any

from starlette.requests import Request

from quiesce.servers.hold.codec_stalls import CodecStalls
from quiesce.servers.http.asgi import App
from quiesce.servers.resource import mcp_questions
from quiesce.servers.resource.mcp import rejecting_server_requests
from quiesce.servers.resource.options import Mode, SessionCodec
from quiesce.servers.resource.websockets import WebSocketBridge
from quiesce.storage.journal import websocket_calls

_QUESTIONS = "quiesce.mcp_questions"  # marks an export that holds more than the codec's state


class ProtocolState:
    """A codec that adds WebSocket connections and MCP questions to the app's own, if it has one."""

    def __init__(self, codec: SessionCodec | None, mode: Mode, stalls: CodecStalls) -> None:
        self._codec = codec
        self._mode = mode
        self._stalls = stalls
        self._websockets = WebSocketBridge()
        self._questions: dict[str, dict[str, str]] = {}
        mcp_questions.install()

    def wrap(self, app: App, rollout_id: str) -> App:
        """Return the app as this rollout's calls reach it."""

        async def wrapper(scope: Any, receive: Any, send: Any) -> None:
            # Only a replay can bring a connection's handler back to where it was.
            if self._mode == "replay" and scope["path"].endswith(websocket_calls.SUFFIX):
                response = await self._websockets.respond(app, rollout_id, Request(scope, receive))
                await response(scope, receive, send)
            else:
                scope[mcp_questions.SCOPE_KEY] = self._questions.setdefault(rollout_id, {})
                await rejecting_server_requests(app)(scope, receive, send)

        return wrapper

    def export_session(self, rollout_id: str) -> Any:
        if self._codec is None:
            return None
        with self._stalls.timing():
            state = self._codec.export_session(rollout_id)
        questions = self._questions.get(rollout_id)
        return {_QUESTIONS: questions, "state": state} if questions else state

    def import_session(self, rollout_id: str, state: Any) -> None:
        if isinstance(state, dict) and _QUESTIONS in state:
            self._questions[rollout_id], state = dict(state[_QUESTIONS]), state["state"]
        if self._codec is not None and state is not None:
            with self._stalls.timing():
                self._codec.import_session(rollout_id, state)

    def drop_session(self, rollout_id: str) -> None:
        self._websockets.drop(rollout_id)
        self._questions.pop(rollout_id, None)
        if self._codec is not None:
            with self._stalls.timing():
                self._codec.drop_session(rollout_id)
