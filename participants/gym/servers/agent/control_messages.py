"""What no loop may send (W32): its URLs and bodies may be a model's, and a control message concerns
every rollout. Servers without a token would obey it."""

from __future__ import annotations

import httpx

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.secrets import redacted_url
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.loose_json import json_of, mapping
from quiesce.participants.gym.servers.http import paths
from quiesce.participants.gym.servers.http.asgi import message_of


def may_be_control(url: httpx.URL) -> bool:
    """Is it a control route, or may it be an agent server's /run? Environments have one, too."""
    return paths.is_control(url.raw_path) or _is_run(url)


def check(request: httpx.Request) -> None:
    """Raises httpx.ConnectError for a control message, wherever it goes. request: read."""
    starts_rollout = _is_run(request.url) and _is_run_request(request.content)
    if starts_rollout or paths.is_control(request.url.raw_path):
        what = f"{request.method} {redacted_url(str(request.url))[:200]}"
        raise httpx.ConnectError(
            f"{what} is a control message, which no loop may send: only the trainer does",
            request=request,
        )


def _is_run(url: httpx.URL) -> bool:
    return paths.segments(url.raw_path)[-1].lower() == "run"


def _is_run_request(body: bytes) -> bool:
    if "rollout_id" not in mapping(json_of(body)):
        return False  # as for most calls to a tool's /run; finding all that is wrong is slow
    try:
        message_of(wire.RunRequest, body, "")
    except Refused:
        return False
    return True
