"""Keeps secrets out of what people read, and out of the environment of child processes."""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections.abc import Iterator

KEY, TOKEN, RUN_TOKEN = "QUIESCE_KEY", "QUIESCE_TOKEN", "QUIESCE_RUN_TOKEN"
_kept: dict[str, str] = {}


def redacted_url(url: str) -> str:
    """Without its query, user and password. Also of a URL whose password has unquoted characters,
    and of one that became a path, with a single slash."""
    login, at, rest = url.rpartition("@")
    return (re.sub(r"(?s)(:/+).*", r"\1***", login) + at + rest).partition("?")[0]


def redacted(text: str) -> str:
    """A library's message, in which there may be valid URLs."""
    text = re.sub(r"://[^/\s]*@", "://***@", text)
    return re.sub(r"(?i)(key|token|secret|password|sig|signature)=[^&\s]+", r"\1=***", text)


def environment() -> dict[str, str]:
    """As `os.environ`, with what is hidden from children."""
    return _kept | os.environ


@contextlib.contextmanager
def hidden_from_children() -> Iterator[None]:
    """Takes our secrets out of `os.environ`, since tools may run what a model wrote.

    Outside the main thread it hides nothing: there a server is only a part of its process, whose
    other code may still read them.
    """
    is_main = threading.current_thread() is threading.main_thread()
    names = {KEY, TOKEN, RUN_TOKEN} & os.environ.keys() if is_main else set[str]()
    _kept.update({name: os.environ.pop(name) for name in names})
    try:
        yield
    finally:
        os.environ.update({name: _kept.pop(name) for name in names})
