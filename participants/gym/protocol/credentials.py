"""What a caller is known by: the tokens of our own routes, and what loops send to their tools."""

from __future__ import annotations

import functools
import re

MAKE_ONE = "make one with `openssl rand -hex 32`"
_BLANK = " \t\r\n\v\f"
_IN_NO_HEADER = re.compile("[\0\r\n\v\f\ud800-\udfff]")
_CREDENTIAL = re.compile(
    "(api|app|application|access|auth|functions|security|subscription)[-_]?(key|token)"
    "|client[-_]?secret",
    re.IGNORECASE,
)
# What a server gave its caller belongs to the session: cookies, session ids, tokens against CSRF,
# tokens of the next page. So does how many tokens a model may say.
_OF_THE_SESSION = "[cx]srf|(page|next|continuation)[-_]?token|tokens"
_IN_HEADERS = re.compile(
    f"(?!.*({_OF_THE_SESSION})).*(token|secret|password|credential|authorization|bearer|-auth$)",
    re.IGNORECASE,
)
_ARGUMENT = re.compile("(?<![^?&])([^?&=/]+)=([^&]*)")
# Bodies are recorded for people only, so nothing breaks if too much is left out of one.
_IN_BODIES = re.compile(
    f"{_CREDENTIAL.pattern}|authorization|password|secret|(refresh|id|session|bearer)[-_]?token",
    re.IGNORECASE,
)
# From the end of a JSON member's name: a pattern that begins with a literal is many times faster.
_MEMBER = re.compile(r'''":(?<=(?i:key|ken|ret|ion|ord)":)\s*"[^"\\]*(?:\\.[^"\\]*)*"''')


def bearer(token: str | None, argument: str = "token") -> bytes | None:
    """The authorization header that says this token; None for None.

    Raises ValueError for one that could not be sent, and never says it: the HTTP library would, in
    the error of every request.
    """
    if token is None:
        return None
    text = str(token)
    if not text:
        raise ValueError(f"{argument}: the token is empty: {MAKE_ONE}, or leave it out")
    if text != text.strip(_BLANK):
        why = "has a blank or a line break at an end, as text of a file does: give token.strip()"
        raise ValueError(f"{argument}: the token {why}")
    if _IN_NO_HEADER.search(text):
        raise ValueError(f"{argument}: the token has what no HTTP header can carry: {MAKE_ONE}")
    return f"Bearer {text}".encode()


@functools.lru_cache(256)  # the names are the same in nearly all calls
def is_credential(header: str) -> bool:
    """Is this a header such as x-api-key?"""
    return bool(_CREDENTIAL.search(header) or _IN_HEADERS.match(header))


def without_credentials(route: str) -> str:
    """A route or a query, for a record: arguments such as api_key have no value. A bare `key`,
    `token` or `password` has: it may be what a tool is asked."""
    if "=" not in route:
        return route
    return _ARGUMENT.sub(lambda of: f"{of[1]}=" if _CREDENTIAL.search(of[1]) else of[0], route)


def recorded_body(body: bytes) -> str:
    """A request's body, for people: members of JSON and form fields such as api_key have no value,
    and of binary data and multipart forms only the size is said."""
    try:
        text = body.decode()
    except UnicodeDecodeError:
        return f"({len(body)} bytes of binary data)"
    if text.startswith("--") and "content-disposition: form-data" in text[:500].lower():
        return f"({len(body)} bytes of a multipart form)"
    if text.lstrip()[:1] not in ("{", "["):
        return _ARGUMENT.sub(lambda of: f"{of[1]}=" if _IN_BODIES.search(of[1]) else of[0], text)
    return _MEMBER.sub(_without_secret, text)


def _without_secret(member: re.Match[str]) -> str:
    text, end = member.string, member.start()
    return '":""' if _IN_BODIES.search(text[text.rfind('"', 0, end) : end]) else member[0]


def with_credentials(query: str, present: str) -> str:
    """The reverse: such arguments have the values that they have in the query of a present call."""
    given = {name: value for name, value in _ARGUMENT.findall(present) if _CREDENTIAL.search(name)}
    return _ARGUMENT.sub(lambda of: f"{of[1]}={of[2] or given.get(of[1], '')}", query)
