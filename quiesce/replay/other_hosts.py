"""Recognizes calls to models on hosts that a job does not know, such as judges.

Such a call has no effect but its reply, so it is recorded like a call to a stateless tool. Unlike
that, it is sent by the agent's own client, as it would be without quiesce.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import re
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, Protocol

import httpx
from attrs import evolve

from quiesce.models.apis.sse import is_stream
from quiesce.participants.gym.protocol.model_routes import is_model_path
from quiesce.replay.context import submit_to_loop
from quiesce.replay.patches.replacing import report_unknown_address
from quiesce.replay.scheduler import Scheduler
from quiesce.storage.journal.credentials import is_credential, looks_like_key, recorded_route
from quiesce.storage.journal.journal import Failure, Journal
from quiesce.storage.journal.url_keys import converted
from quiesce.util.json_values import json_of, mapping
from quiesce.util.logs import logger
from quiesce.util.reply import Reply, reply_headers

log = logger("quiesce.gym.agent")

SENDER = "quiesce_sender"  # the extension of an httpx request that holds its `Sender`
# Apps with state have these routes too, so the request must also name a model.
_AMBIGUOUS_ROUTE = re.compile(
    r"/(completions|embeddings|responses|v1/messages(/count_tokens)?|api/(chat|generate|embed))/?$"
)
_LONG_WORD = re.compile(rb"(?<=[/_-])[A-Za-z0-9]{16,}|[0-9a-f-]{36}")
# Gets the head of an event stream with each piece, in any thread. False says to stop reading.
OnPiece = Callable[[Reply, bytes], bool]


class Sender(Protocol):
    """Sends one request with the settings of the client that made it."""

    async def send(self, on_piece: OnPiece | None = None) -> Reply | Failure:
        """Send the request once. This is called on the server's event loop, outside the run."""

    def with_body(self, body: bytes) -> Sender:
        """Return a sender of the same request with another body."""

    def is_lasting(self) -> bool:
        """Return whether `with_body` still works once the agent has closed its client."""

    def error_of(self, failure: Failure) -> Exception:
        """Return the exception that the client raises for a recorded failure."""


def is_model_route(url: httpx.URL) -> bool:
    """Return whether the URL is a route of the OpenAI, Anthropic, Gemini or Ollama API."""
    return is_model_path(url.path) or bool(_AMBIGUOUS_ROUTE.search(url.path))


def is_model_call(path: str, body: bytes) -> bool:
    """Return whether a request goes to a model, and so has no effect but its reply."""
    if is_model_path(path):
        return True
    return bool(_AMBIGUOUS_ROUTE.search(path)) and "model" in mapping(json_of(body))


def admit(request: httpx.Request, run: Scheduler) -> tuple[str, bytes]:
    """Return a call's server and route for the journal. Tell the run if it may have effects."""
    url = request.url
    server = f"{url.scheme}://{url.netloc.decode('ascii')}"
    if is_model_call(url.path, request.content):
        _announce(server)
    else:
        report_unknown_address(run, url.scheme, url.host, url.port)
    # Some gateways take their key in the path.
    path, mark, query = url.raw_path.partition(b"?")
    path = _LONG_WORD.sub(lambda word: hashlib.sha256(word[0]).hexdigest()[:12].encode(), path)
    return server, path + mark + query


def saved_server(journal: Journal, server: str, method: str, route: str, digest: str) -> str:
    """Return the server that a replayed call had, since a restart may move a judge elsewhere."""
    call = method, recorded_route(route), digest
    due = journal.entry(journal.issued + 1)
    if due.server == server or not (due.is_other_host and due.is_kind(due.server, *call)):
        return server
    # Several judges may get the same request, and each must keep its own reply.
    is_saved = any(entry.is_kind(server, *call) for entry in journal.unclaimed())
    return server if is_saved else due.server


@functools.cache
def _announce(server: str) -> None:
    # A log record reads the clock, and a replay in another process may not log here.
    Context().run(
        log.warning,
        "An agent calls a model at %s, which is not the job's model server. Such calls are "
        "recorded, and are not turns.",
        server,
    )


async def send(request: httpx.Request, on_piece: OnPiece | None = None) -> Reply | Failure:
    """Send a request through its `Sender`, and mask its keys if an error quotes them."""
    sender: Sender = request.extensions[SENDER]
    outcome = await sender.send(on_piece)
    if outcome.good:
        return outcome
    masked = functools.partial(without_keys, request)
    if isinstance(outcome, Failure):
        return evolve(outcome, message=masked(outcome.message))
    return converted(outcome, masked)


class ArrivingBody:
    """Collects a response, and passes its pieces on if it is an event stream."""

    def __init__(self, status: int, headers: Any, on_piece: OnPiece | None) -> None:
        self._head = Reply(status, reply_headers(headers), b"")
        is_live = status == httpx.codes.OK and is_stream(dict(self._head.headers))
        self._on_piece = on_piece if is_live else None
        self._pieces: list[bytes] = []

    def add(self, piece: bytes) -> bool:
        """Return whether to go on reading."""
        self._pieces.append(piece)
        return self._on_piece is None or self._on_piece(self._head, piece)

    def reply(self) -> Reply:
        return evolve(self._head, body=b"".join(self._pieces))


def without_keys(request: httpx.Request, text: str) -> str:
    """Mask the keys of a request's headers in a text."""
    values = [value for name, value in request.headers.multi_items() if is_credential(name)]
    for key in filter(looks_like_key, " ".join(values).split()):
        text = text.replace(key, "***")
    return text


async def on_loop(
    loop: asyncio.AbstractEventLoop, send: Callable[[], Coroutine[Any, Any, Reply]]
) -> Reply:
    """Await `send` on the event loop of its client, to which the client's connections belong."""
    if loop is asyncio.get_running_loop():
        return await send()
    return await asyncio.wrap_future(submit_to_loop(send(), loop))
