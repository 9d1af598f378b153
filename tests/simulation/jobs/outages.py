"""The injected outages of the servers outside the job, and the calls that they have refused.

Each leaves evidence that no sample has caused it: the server is unreachable, fails probes too, says
"try later" in a documented way, or reports the outage.
"""

from __future__ import annotations

import errno
import json
import math
import re
from collections import defaultdict

import httpx
from attrs import define, field

from tests.simulation.story import now_s

SERVERS = {"model": "policy", "judge": "judge", "backup": "backup", "shell": "tool"}
ERRORS = {
    "overflow": (400, "context_length_exceeded", "The prompt exceeds the maximum context length."),
    "oversized": (429, "rate_limit_exceeded", "Request too large for your tokens per minute."),
    "rate_limit": (429, "rate_limit_exceeded", "Rate limit reached."),
    "no_credit": (400, "invalid_request_error", "Your credit balance is too low."),
    "quota": (429, "insufficient_quota", "You exceeded your current quota."),
    "retired": (404, "model_not_found", "The model `judge` does not exist."),
    "expired": (401, "invalid_api_key", "The token has expired."),
    "outage": (503, "server_error", "The server is restarting."),
    "overload": (503, "server_error", "The server is overloaded."),
    "reported": (500, "error", "The container is gone."),
    # Bad samples and broken servers cause the same errors, so only a probe tells them apart.
    "400": (400, "error", "Unbalanced bracket at column 7."),
    "500": (500, "error", "Unbalanced bracket at column 7."),
    "502": (502, "error", "The worker has exited."),
}
# Probes fail for this much longer than calls, or the last refused call would leave no evidence.
PROBE_LAG_S = 1.0
SECOND_PROBE_S = 0.01


def error_of(kind: str) -> tuple[int, dict]:
    status, code, message = ERRORS[kind]
    return status, {"error": {"type": code, "code": code, "message": message}}


def caller_of(body: bytes) -> str | None:
    """Return the rollout that a request belongs to, such as "task3.1", or None for a probe."""
    found = re.search(rb'"((?:task\d+|test)\.\d)"', body)
    return found and found[1].decode()


class SecondProbes:
    """Recognizes the probe that follows a refused one, and repeats a request that has succeeded."""

    def __init__(self) -> None:
        self._answered: list[list[dict]] = []
        self._refused_s = defaultdict(lambda: -math.inf)  # by host and model

    def without_caller(self, request: httpx.Request) -> httpx.Request:
        """Remove the rollout's name from such a probe. Return any other request unchanged."""
        # A rollout that starts over repeats a request too, but only a turn asks for token ids.
        if _messages(request) not in self._answered or b"return_token_ids" in request.content:
            return request
        if now_s() > self._refused_s[_model_of(request)] + SECOND_PROBE_S:
            return request
        content = request.content.replace(caller_of(request.content).encode(), b"probe")
        return httpx.Request(request.method, request.url, headers=request.headers, content=content)

    def observe(self, request: httpx.Request, *, is_success: bool) -> None:
        if not (messages := _messages(request)):
            return
        is_probe = caller_of(request.content) is None
        if is_probe and not is_success:
            self._refused_s[_model_of(request)] = now_s()
        elif not is_probe and is_success:
            self._answered.append(messages)


def _model_of(request: httpx.Request) -> tuple[str, str]:
    return request.url.host, json.loads(request.content).get("model")


def _messages(request: httpx.Request) -> list[dict]:
    is_chat = request.url.host in SERVERS and request.url.path.endswith("/completions")
    return json.loads(request.content)["messages"] if is_chat else []


@define
class Outage:
    """A time in which a server refuses requests.

    Attributes:
        server: A value of `SERVERS`.
        error: A key of `ERRORS`, "unreachable", or "restart" for a model server that is down.
        refused: The caller and the time of each request that it has refused.
    """

    server: str
    error: str
    began_s: float
    ended_s: float
    refused: list[tuple[str | None, float]] = field(factory=list)

    def refuses(self, request: httpx.Request) -> bool:
        server = SERVERS.get(request.url.host)
        lag_s = 0 if caller_of(request.content) else PROBE_LAG_S
        if server is None or now_s() >= self.ended_s + lag_s:
            return False
        if server == "tool":
            return self.server == "tool"
        if self.error == "restart":
            return server == self.server and now_s() < self.ended_s
        if not request.url.path.endswith("/completions"):
            return False
        if self.error != "unreachable":
            server = json.loads(request.content).get("model", server)
        # An overloaded judge fails a rollout's first question, and answers its second.
        is_spared = self.error == "overload" and b"concise" in request.content
        return server == self.server and not is_spared

    def refuse(self, request: httpx.Request) -> httpx.Response:
        self.refused.append((caller_of(request.content), now_s()))
        if self.error == "unreachable" and self.server == "policy":  # It keeps its weights.
            cause = OSError(errno.EHOSTUNREACH, "No route to host")
            raise httpx.ConnectError(str(cause), request=request) from cause
        if self.error in ("unreachable", "restart"):
            raise httpx.ConnectError("Connection refused", request=request)
        headers = {
            "rate_limit": {"retry-after": str(max(1, math.ceil(self.ended_s - now_s())))},
            "reported": {"x-quiesce-outage": "sandbox"},
        }
        status, body = error_of(self.error)
        return httpx.Response(status, json=body, headers=headers.get(self.error))
