"""The messages with which a server that got SIGTERM waits for the trainer's save (S21)."""

from __future__ import annotations

from typing import Literal

from attrs import frozen

from quiesce.participants.gym.protocol.wire import PREFIX

ROUTE = f"{PREFIX}/shutdown"  # optional: without it, a server exits without a save

ShutdownAction = Literal["watch", "stay", "release"]


@frozen(kw_only=True)
class DelayShutdown:
    """Have the server wait for a save after SIGTERM. This never stops a server (S21).

    Attributes:
        action: "watch" is answered once the server has got SIGTERM. "stay" follows that response,
            and remains open while the trainer saves. "release" ends both, as a disconnect does.
    """

    action: ShutdownAction


@frozen
class GraceLeft:
    """The response to `DelayShutdown`: how much longer the server waits, or 0 if it does not."""

    left_s: float = 0.0
