"""Removes credentials from recorded calls."""

from __future__ import annotations

import functools
import hashlib
import itertools
import os
import re
from collections.abc import Iterable, Iterator
from urllib.parse import quote, quote_plus, unquote

from quiesce.fsm.ports.secrets import KEY_NAME, MIN_KEY_CHARS, replace_url_keys, secret_variables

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
KEY_DIGEST = re.compile(r"\*\*\*[0-9a-f]{12}")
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

    A plain `key`, `token` or `password` may be the tool's real input. If it looks like a key, it
    is replaced by its digest, so that a replay still notices a change.
    """
    if "=" not in route:
        return route
    return with_key_digests(_blanked(route))


def logged_query(query: str) -> str:
    """Return a query without the values that `with_credentials` can put back."""
    if "=" not in query:
        return query
    keys = {form for key in secret_variables().values() for form in url_forms(key)}
    return _ARGUMENT.sub(
        lambda match: f"{match[1]}={_digest(match[2])}" if match[2] in keys else match[0],
        _blanked(query),
    )


def _blanked(route: str) -> str:
    return _ARGUMENT.sub(
        lambda match: f"{match[1]}=" if _CREDENTIAL.search(match[1]) else match[0], route
    )


def keys_in(route: str) -> Iterator[tuple[str, str, bool]]:
    """Yield each query argument that looks like a key, its value, and whether it surely is one."""
    for name, value in _ARGUMENT.findall(route):
        if looks_like_key(value):
            is_sure = (
                bool(_CREDENTIAL.search(name)) or unquote(value) in secret_variables().values()
            )
            if is_sure or KEY_NAME.fullmatch(name):
                yield name, value, is_sure


def looks_like_key(value: str) -> bool:
    """Return False for words, small numbers, source code, templates and digests of keys."""
    if not re.fullmatch(r"[\w.~+/=:@!-]+", text := unquote(value), re.ASCII):
        return False
    return len(text) >= (2 * MIN_KEY_CHARS if text.isalpha() else MIN_KEY_CHARS)


def url_forms(key: str) -> list[str]:
    """Return the ways in which a key is written in URLs, always in the same order."""
    data = os.fsencode(key)
    return [key, quote(data), quote_plus(data), quote(quote_plus(data))]


def _digest(key: str) -> str:
    return f"***{hashlib.sha256(os.fsencode(key)).hexdigest()[:12]}"


def with_key_digests(text: str) -> str:
    """Replace the keys in the text's URLs by their digests. Repeating this changes nothing."""
    return replace_url_keys(text, lambda key: _digest(key) if looks_like_key(key) else key)


def with_keys(text: str, candidates: Iterable[str]) -> str:
    """Undo `with_key_digests` for the keys that are among the candidates."""
    if not KEY_DIGEST.search(text):
        return text
    keys = {_digest(form): form for key in candidates for form in url_forms(key)}
    return KEY_DIGEST.sub(lambda found: keys.get(found[0], found[0]), text)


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
    """Undo `logged_query`, with values from the environment and a current call's query."""
    sent = (value for _, value in _ARGUMENT.findall(present))
    query = with_keys(query, itertools.chain(sent, os.environ.values()))
    current = {
        name: value for name, value in _ARGUMENT.findall(present) if _CREDENTIAL.search(name)
    }
    return _ARGUMENT.sub(lambda match: f"{match[1]}={match[2] or current.get(match[1], '')}", query)
