"""The one audit hook of a worker. Each further hook would slow down every `id()`."""

from __future__ import annotations

import sys
from collections.abc import Callable

_LISTENERS: dict[str, list[Callable[..., None]]] = {}


def listen(event: str, listener: Callable[..., None]) -> None:
    """Call `listener` with the arguments of each such event, for as long as the process lives."""
    if not _LISTENERS:
        sys.addaudithook(_on_audit_event)
    _LISTENERS.setdefault(event, []).append(listener)


def _on_audit_event(event: str, args: tuple[object, ...]) -> None:
    if event in _LISTENERS:
        for listener in _LISTENERS[event]:
            listener(*args)
