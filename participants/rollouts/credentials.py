"""Removes credentials from recorded calls."""

from __future__ import annotations

import functools
import re

_CREDENTIAL = re.compile(
    "(api|app|application|access|auth|functions|security|subscription)[-_]?(key|token)"
    "|client[-_]?secret",
    re.IGNORECASE,
)
# These are not credentials. Values that the server issued, such as cookies, session ids, CSRF
# tokens and pagination tokens, belong to the session. So do limits on the number of model tokens.
_SESSION_VALUES = "[cx]srf|(page|next|continuation)[-_]?token|tokens"
_IN_HEADERS = re.compile(
    f"(?!.*({_SESSION_VALUES})).*(token|secret|password|credential|authorization|bearer|-auth$)",
    re.IGNORECASE,
)
_ARGUMENT = re.compile("(?<![^?&])([^?&=/]+)=([^&]*)")
# Bodies are recorded only for people to read, so redacting too much breaks nothing.
_IN_BODIES = re.compile(
    f"{_CREDENTIAL.pattern}|authorization|password|secret|(refresh|id|session|bearer)[-_]?token",
    re.IGNORECASE,
)
# Match from the end of the member's name, because a pattern that starts with a literal is much
# faster.
_MEMBER = re.compile(r'''":(?<=(?i:key|ken|ret|ion|ord)":)\s*"[^"\\]*(?:\\.[^"\\]*)*"''')


@functools.lru_cache(256)  # nearly all calls have the same header names
def is_credential(header: str) -> bool:
    """Return whether a header of this name, such as x-api-key, holds a credential."""
    return bool(_CREDENTIAL.search(header) or _IN_HEADERS.match(header))


def without_credentials(route: str) -> str:
    """Return a route or query with the values of arguments such as `api_key` removed.

    A plain `key`, `token` or `password` keeps its value, because it may be the tool's real input.
    """
    if "=" not in route:
        return route
    return _ARGUMENT.sub(
        lambda match: f"{match[1]}=" if _CREDENTIAL.search(match[1]) else match[0], route
    )


def recorded_body(body: bytes) -> str:
    """Return a request body as text for people to read, without credentials.

    JSON members and form fields such as `api_key` lose their values. Binary data and multipart
    forms are replaced by their size.
    """
    try:
        text = body.decode()
    except UnicodeDecodeError:
        return f"({len(body)} bytes of binary data)"
    if text.startswith("--") and "content-disposition: form-data" in text[:500].lower():
        return f"({len(body)} bytes of a multipart form)"
    if text.lstrip()[:1] not in ("{", "["):
        return _ARGUMENT.sub(
            lambda match: f"{match[1]}=" if _IN_BODIES.search(match[1]) else match[0], text
        )
    return _MEMBER.sub(_without_secret, text)


def _without_secret(member: re.Match[str]) -> str:
    """Return the matched JSON string value, emptied if its key names a credential."""
    text, end = member.string, member.start()
    return '":""' if _IN_BODIES.search(text[text.rfind('"', 0, end) : end]) else member[0]


def with_credentials(query: str, present: str) -> str:
    """Undo `without_credentials`, taking the values from `present`, the query of a current call."""
    current = {
        name: value for name, value in _ARGUMENT.findall(present) if _CREDENTIAL.search(name)
    }
    return _ARGUMENT.sub(lambda match: f"{match[1]}={match[2] or current.get(match[1], '')}", query)
