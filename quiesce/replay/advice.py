"""Tells the user once why a declaration in their agent does not save what it is meant to."""

from __future__ import annotations

from contextvars import Context

from quiesce.util.logs import logger

log = logger("quiesce.gym.agent")
MAX_WARNINGS = 20
_warned: set[str] = set()


def advise(what: str, advice: str) -> None:
    """Warn of something that is worded to follow "an agent loop". Any thread may call this."""
    if what not in _warned and len(_warned) < MAX_WARNINGS:
        _warned.add(what)
        Context().run(log.warning, "An agent loop %s. %s", what, advice)
