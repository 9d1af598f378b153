"""Sends requests to the tool inside a sandbox, and validates its responses (P11)."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import msgspec

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.participants.sandbox.port import SandboxError

T = TypeVar("T")
Send = Callable[[bytes], Awaitable[bytes]]  # sends a request to the tool and returns its response


class _Failed(msgspec.Struct):
    error: str


async def ask(send: Send, kind: type[T], data: bytes = b"", **request: Any) -> tuple[T, bytes]:
    """Run one operation of the tool, and return its decoded response and the bytes after it.

    Raises:
        SandboxError: The operation failed, or the response is malformed.
    """
    answer = await send(json.dumps(request).encode() + b"\n" + data)
    return await to_daemon(parsed, answer, kind)


def parsed(answer: bytes, kind: type[T]) -> tuple[T, bytes]:
    """Split a response into its JSON line, decoded as `kind`, and the bytes after it."""
    line, _, data = answer.partition(b"\n")
    try:
        if line.startswith(b'{"error"'):
            raise SandboxError(msgspec.json.decode(line, type=_Failed).error[:1000])
        return msgspec.json.decode(line, type=kind), data
    except (ValueError, RecursionError):
        raise SandboxError(f"the sandbox broke off its answer: {answer[:200]!r}") from None
