"""Stops agent loops from sending control messages (W32).

A model may have written a loop's URLs and bodies. A control message affects every rollout, and a
server without a token would obey it.
"""

from __future__ import annotations

import httpx

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http import asgi
from quiesce.servers.http.asgi import parse_message
from quiesce.util.json_values import json_of, mapping
from quiesce.util.secrets import redacted_url


def may_be_control(url: httpx.URL) -> bool:
    """Return whether the URL may be one that only the trainer is allowed to call.

    Those are the snapshot routes and /run. A tool may also have a route named /run, so the caller
    must check the request's body to be sure.
    """
    return asgi.is_control(url.raw_path) or _is_run(url)


def check(request: httpx.Request) -> None:
    """Raise `httpx.ConnectError` if an agent loop's request is one only the trainer may send.

    That is a request to a snapshot route, or one that starts a rollout, on any host. Its body must
    have been read.
    """
    starts_rollout = _is_run(request.url) and _is_run_request(request.content)
    if starts_rollout or asgi.is_control(request.url.raw_path):
        what = f"{request.method} {redacted_url(str(request.url))[:200]}"
        raise httpx.ConnectError(
            f"{what} is a control message, which only the job may send. An agent loop may not",
            request=request,
        )


def _is_run(url: httpx.URL) -> bool:
    """Return whether the URL's path ends in /run."""
    return asgi.segments(url.raw_path)[-1].lower() == "run"


def _is_run_request(body: bytes) -> bool:
    """Return whether the body is a valid request to start a rollout."""
    if "rollout_id" not in mapping(json_of(body)):
        return False  # the usual case for a tool's /run, where full validation would be slow
    try:
        parse_message(wire.RunRequest, body, "")
    except Refused:
        return False
    return True
