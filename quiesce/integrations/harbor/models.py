"""Passes the model calls of Harbor's agents through a `TrialRecorder`."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import secrets
from collections.abc import AsyncIterator
from typing import Any

import httpx
from harbor.agents.installed.base import BaseInstalledAgent
from harbor.agents.terminus_2 import Terminus2
from harbor.llms.base import ContextLengthExceededError, OutputLengthExceededError
from starlette.requests import Request
from starlette.responses import Response

from quiesce.integrations.harbor.recorder import TrialRecorder
from quiesce.models.apis import UNKNOWN, api_of
from quiesce.participants.gym.client import tls
from quiesce.sandboxes.program.gateway import _HARMLESS, _PLAIN_PATH
from quiesce.sandboxes.terminal.session import log
from quiesce.servers.http import asgi, limits
from quiesce.servers.http.listening import serving
from quiesce.servers.runs.outages import describe_failure
from quiesce.util.reply import UNCOMPRESSED, Reply, reply_headers

_HOP_HEADERS = {"host", "content-length", "connection", "transfer-encoding"}


@contextlib.asynccontextmanager
async def recording(agent: Any, recorder: TrialRecorder) -> AsyncIterator[None]:
    """Record the agent's model calls during the block, if quiesce can see them."""
    async with contextlib.AsyncExitStack() as stack:
        if isinstance(agent, Terminus2):
            _record_terminus(agent, recorder)
        elif isinstance(agent, BaseInstalledAgent) and agent.model_connection.execution_base_url:
            recorder.origin = "/".join(agent.model_connection.execution_base_url.split("/")[:3])
            client = httpx.AsyncClient(timeout=None, verify=tls.client_context())
            await stack.enter_async_context(client)
            gateway = _ModelGateway(recorder, client)
            recorder.gateway_url = (
                await stack.enter_async_context(serving(gateway, 0)) + gateway.prefix
            )
            stack.callback(gateway.cancel_calls)
        elif agent.model_name:
            log.warning(
                "quiesce cannot see the model calls of %s, so its unfinished trials start over. "
                "Give an installed agent its model's base URL, as in OPENAI_BASE_URL.",
                agent.name(),
            )  # fmt: skip
        yield


def _record_terminus(agent: Any, recorder: TrialRecorder) -> None:
    """Wrap the model client of one Terminus-2, and skip its waits for replayed commands."""
    generate, execute = agent._llm.call, agent._execute_commands

    async def call(prompt: str, **options: Any) -> Any:
        async def attempt() -> Any:
            try:
                return await generate(prompt, **options)
            except (ContextLengthExceededError, OutputLengthExceededError):
                raise
            except Exception as error:  # LiteLLM's errors cannot be unpickled
                raise _ModelFailed(type(error).__name__) from error

        request = json.dumps([prompt, options | {"logging_path": None}], default=str)
        while True:
            try:
                return await recorder.call_model(request, attempt)
            except _ModelFailed as failed:
                if failed.__cause__ is not None:  # otherwise it is an earlier attempt's failure
                    raise failed.__cause__ from None

    async def execute_commands(commands: list[Any], session: Any) -> Any:
        if recorder.is_replaying:
            commands = [dataclasses.replace(command, duration_sec=0) for command in commands]
        return await execute(commands, session)

    agent._llm.call, agent._execute_commands = call, execute_commands


class _ModelFailed(Exception):
    """Stands in the journal for an error of the model server."""


class _ModelGateway:
    """The ASGI app through which an installed agent reaches its model server."""

    def __init__(self, recorder: TrialRecorder, client: httpx.AsyncClient) -> None:
        self._recorder, self._client = recorder, client
        self._calls = set[asyncio.Task[Response]]()
        self.prefix = f"/{secrets.token_hex(16)}"

    def cancel_calls(self) -> None:
        for call in self._calls:
            call.cancel()

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        call = asyncio.create_task(asgi.handle_errors(self._respond(Request(scope, receive))))
        self._calls.add(call)
        await asyncio.wait([call])
        self._calls.discard(call)
        await (Response(status_code=503) if call.cancelled() else call.result())(
            scope, receive, send
        )

    async def _respond(self, request: Request) -> Response:
        before, _, path = request.scope["path"].partition(self.prefix)
        generates = request.method == "POST" and api_of(path, {}) is not UNKNOWN
        is_allowed = generates or _HARMLESS.fullmatch(f"{request.method} {path}")
        if before or not _PLAIN_PATH.fullmatch(path) or not is_allowed:
            return await asgi.not_found(request)
        body = await asgi.read_body(request, limits.CALL_BYTES)
        headers = {key: value for key, value in request.headers.items() if key not in _HOP_HEADERS}

        was_sent = False

        async def forward() -> Reply:
            nonlocal was_sent
            was_sent = True
            try:
                reply = await self._client.request(
                    request.method, self._recorder.origin + path, params=request.url.query,
                    headers=headers | dict(UNCOMPRESSED), content=body,
                )  # fmt: skip
            except httpx.TransportError as error:
                return Reply(502, (), f"The model server failed: {type(error).__name__}".encode())
            return Reply(reply.status_code, reply_headers(reply.headers.raw), reply.content)

        if not generates:
            return asgi.to_response(await forward())
        await self._recorder.is_live.wait()  # a restored agent calls before Harbor is back at it
        text = f"{path} {body.decode(errors='surrogateescape')}"
        while True:
            reply = await self._recorder.call_model(text, forward)
            # A restored agent has already spent retries on the failures of earlier attempts.
            if was_sent or not describe_failure(reply, model=True):
                return asgi.to_response(reply)
