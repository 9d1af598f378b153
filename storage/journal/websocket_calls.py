"""The HTTP calls that carry a rollout's WebSocket, so that it is recorded like any tool.

Opening the connection, sending a message and closing it are each one POST of a `SocketOperation` to
the WebSocket's path plus SUFFIX. The response is a `SocketExchange`.
"""

from __future__ import annotations

from typing import Literal

import msgspec

SUFFIX = "/.websocket"
CONTENT_TYPE = "application/vnd.quiesce.websocket+json"
# A request extension, which is true if an earlier operation on the connection is still in flight.
PIPELINED = "quiesce.pipelined"
# Close codes, from RFC 6455 and its registry.
NORMAL, GOING_AWAY, ABNORMAL, INTERNAL_ERROR, RESTART, BAD_GATEWAY = (
    1000, 1001, 1006, 1011, 1012, 1014,
)  # fmt: skip
TRY_AGAIN_LATER = 1013


class Frame(msgspec.Struct, omit_defaults=True):
    """A text or binary message."""

    text: str | None = None
    binary: bytes | None = None


class Closure(msgspec.Struct):
    """Why a connection was closed."""

    code: int = NORMAL
    reason: str = ""


class SocketOperation(msgspec.Struct, omit_defaults=True):
    """What the client does. "poll" only collects messages that the app has sent unprompted."""

    action: Literal["open", "send", "poll", "close"]
    connection: int = 0
    subprotocols: list[str] = []
    frame: Frame | None = None
    closure: Closure | None = None


class SocketExchange(msgspec.Struct, omit_defaults=True):
    """What the app did until it waited for the next message.

    Attributes:
        connection: The connection's number within its session.
        rejected: Whether the app ended without accepting the connection.
        unprompted: Whether the app has sent a message between two operations.
    """

    connection: int = 0
    subprotocol: str | None = None
    frames: list[Frame] = []
    closure: Closure | None = None
    rejected: bool = False
    unprompted: bool = False
