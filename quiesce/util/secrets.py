"""Validates tokens, and keeps secrets out of messages and of child processes' environments."""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections.abc import Callable, Iterator

KEY, TOKEN, RUN_TOKEN = "QUIESCE_KEY", "QUIESCE_TOKEN", "QUIESCE_RUN_TOKEN"
_HOW_TO_GENERATE = "make one with `openssl rand -hex 32`"
_BLANK = " \t\r\n\v\f"
_INVALID_IN_HEADER = re.compile("[\0\r\n\v\f\ud800-\udfff]")
# The name of a query argument that may hold a key.
KEY_NAME = re.compile(
    r"(?i)[\w.%\[-]{0,40}?(?:key|token|secret|passw(?:or)?d|pwd|sig|signature|credentials?"
    r"|auth|authorization|jwt|app_?id)(?:\]|%5D)?|code|pass|ak"
)
# The URL may be escaped for HTML or JSON, or be an argument of another URL.
_KEY_IN_TEXT = re.compile(
    rf"(?i)((?:[?&;#]|\\u0026|%3F|%26)(?:{KEY_NAME.pattern.removeprefix('(?i)')})(?:=|%3D))"
    r"""([^&;#\s'"<>\\)]+)"""
)
MIN_KEY_CHARS = 8  # shorter keys are placeholders, and may be ordinary words
_hidden: dict[str, str] = {}


def bearer(token: str | None, argument: str = "token") -> bytes | None:
    """Return the value of the authorization header for this token, or None if there is none.

    Raises ValueError if the token cannot be sent in a header. The error does not quote the token,
    whereas the HTTP library would quote it in the error of every request.
    """
    if token is None:
        return None
    text = str(token)
    if not text:
        raise ValueError(f"{argument}: the token is empty: {_HOW_TO_GENERATE}, or leave it out")
    if text != text.strip(_BLANK):
        why = "starts or ends with a blank or a line break. Pass token.strip()"
        raise ValueError(f"{argument}: the token {why}")
    if _INVALID_IN_HEADER.search(text):
        raise ValueError(
            f"{argument}: the token has a character that is invalid in an HTTP header; "
            f"{_HOW_TO_GENERATE}"
        )
    return f"Bearer {text}".encode()


def redacted_url(url: str) -> str:
    """Return the URL without its query, and with its user and password masked.

    This also works if the password has unquoted characters, or if conversion to a path has left the
    URL with a single slash.
    """
    login, at, rest = url.rpartition("@")
    masked = (re.sub(r"(?s)(:/+).*", r"\1***", login) + at + rest).partition("?")[0]
    return replace_url_keys(masked, lambda _: "***")  # the last @ may have been in the query


def replace_url_keys(text: str, replace: Callable[[str], str]) -> str:
    """Apply `replace` to the value of each query argument in the text that is named like a key."""
    return _KEY_IN_TEXT.sub(lambda found: found[1] + replace(found[2]), text)


def redacted_urls(text: str) -> str:
    """Mask the passwords and keys of the URLs in a message, and nothing else."""
    return replace_url_keys(re.sub(r"://[^/\s]*@", "://***@", text), lambda _: "***")


def redacted(text: str) -> str:
    """Mask the credentials in a library's message, which may contain valid URLs."""
    text = redacted_urls(text)
    return re.sub(r"(?i)(key|token|secret|password|sig|signature)=[^&\s]+", r"\1=***", text)


def environment() -> dict[str, str]:
    """Return a copy of `os.environ` that includes the secrets hidden from child processes."""
    return _hidden | os.environ


@contextlib.contextmanager
def hidden_from_children() -> Iterator[None]:
    """Remove quiesce's secrets from `os.environ`, because tools may run code that a model wrote.

    The secrets are put back when the block ends. Nothing is removed if the caller is outside the
    main thread, because other code in the process may then still need them.
    """
    is_main = threading.current_thread() is threading.main_thread()
    names = {KEY, TOKEN, RUN_TOKEN} & os.environ.keys() if is_main else set[str]()
    _hidden.update({name: os.environ.pop(name) for name in names})
    try:
        yield
    finally:
        os.environ.update({name: _hidden.pop(name) for name in names})
