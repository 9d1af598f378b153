"""Keeps secrets out of messages, and out of the environment of child processes."""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections.abc import Iterator

KEY, TOKEN, RUN_TOKEN = "QUIESCE_KEY", "QUIESCE_TOKEN", "QUIESCE_RUN_TOKEN"
_kept: dict[str, str] = {}


def redacted_url(url: str) -> str:
    """Return the URL without its query, and with its user and password masked.

    This also works if the password has unquoted characters, or if conversion to a path has left the
    URL with a single slash.
    """
    login, at, rest = url.rpartition("@")
    return (re.sub(r"(?s)(:/+).*", r"\1***", login) + at + rest).partition("?")[0]


def redacted(text: str) -> str:
    """Mask the credentials in a library's message, which may contain valid URLs."""
    text = re.sub(r"://[^/\s]*@", "://***@", text)
    return re.sub(r"(?i)(key|token|secret|password|sig|signature)=[^&\s]+", r"\1=***", text)


def environment() -> dict[str, str]:
    """Return a copy of `os.environ` that includes the secrets hidden from child processes."""
    return _kept | os.environ


@contextlib.contextmanager
def hidden_from_children() -> Iterator[None]:
    """Remove quiesce's secrets from `os.environ`, because tools may run code that a model wrote.

    Outside the main thread this hides nothing. There the server is only one part of its process,
    whose other code may still need the variables.
    """
    is_main = threading.current_thread() is threading.main_thread()
    names = {KEY, TOKEN, RUN_TOKEN} & os.environ.keys() if is_main else set[str]()
    _kept.update({name: os.environ.pop(name) for name in names})
    try:
        yield
    finally:
        os.environ.update({name: _kept.pop(name) for name in names})
