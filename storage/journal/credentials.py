"""Removes credentials from recorded calls."""

from __future__ import annotations

import functools
import hashlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from urllib.parse import quote, quote_plus, unquote

from quiesce.util.scanning import match_starts
from quiesce.util.secrets import KEY_NAME, MIN_KEY_CHARS, replace_url_keys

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
LONG_KEY_CHARS = 16  # shorter values are often words or the ids of records
_KEY_VARIABLE = re.compile(r"(?i)(key|token|secret|passw(?:or)?d)(?:_?\d+)?$")
_SECRET_VARIABLE = re.compile(r"(?i)(key|token|secret|passw(?:or)?d)s?(?:_?\d+)?$")
_PASSWORD = re.compile("(?i)secret|passw")
_DATA_VARIABLE = re.compile(
    r"(?i)(?:^|_)(?:cache|sort|partition|primary|object|idempotency|public|page|next)_?(?:key|token)"
)
_WORD = re.compile(rf"[A-Za-z0-9]{{{MIN_KEY_CHARS},}}")
# Bodies are recorded only for people to read, so redacting too much breaks nothing.
_IN_BODIES = re.compile(
    f"{_CREDENTIAL.pattern}|authorization|password|secret|(refresh|id|session|bearer)[-_]?token",
    re.IGNORECASE,
)
# Match from the end of the member's name, because a pattern that starts with a literal is much
# faster.
_NAME_END = re.compile(r'":(?<=(?i:key|ken|ret|ion|ord)":)')
_VALUE = re.compile(r'''":\s*"[^"\\]*(?:\\.[^"\\]*)*"''')

_other_variables = set[tuple[str, str]]()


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


def recorded_route(route: str) -> str:
    """Return a route for a journal, which compares routes and never sends them.

    A value that only looks like a key becomes its digest, so that a replay still notices a change.
    """
    if "=" not in route:
        return route
    return replace_url_keys(
        without_credentials(route), lambda key: _digest(key) if looks_like_key(key) else key
    )


def key_arguments(route: str) -> Iterator[tuple[str, str, bool]]:
    """Yield each argument that is named like a key, its value, and whether the name proves it."""
    for name, value in _ARGUMENT.findall(route):
        is_sure = bool(_CREDENTIAL.search(name))
        if is_sure or KEY_NAME.fullmatch(name):
            yield name, value, is_sure


def keys_in_environment() -> list[str]:
    """Return the values of the variables that hold secrets, unlike `SORT_KEY=created_at`."""
    keys = []
    for name in filter(_KEY_VARIABLE.search, os.environ):
        value = os.environ.get(name, "")
        is_secret = _CREDENTIAL.search(name) or _looks_random(value)
        if is_secret and looks_like_key(value) and not _DATA_VARIABLE.search(name):
            keys.append(value)
    return keys


def add_known_keys(variables: Mapping[str, str], keys: Iterable[str | None]) -> None:
    """Tell `known_keys` of variables that are not in the environment, and of API keys."""
    _other_variables.update(variables.items(), [("API_KEY", key) for key in keys if key])


def known_keys(*, only_sure: bool) -> set[str]:
    """Return the secrets in this process's variables, without placeholders such as `not-needed`.

    Args:
        only_sure: Leave out values that may be data, or may occur in it by chance.
    """
    keys = set[str]()
    own = [(name, os.environ.get(name, "")) for name in filter(_SECRET_VARIABLE.search, os.environ)]
    for name, value in (*own, *_other_variables):
        if not _SECRET_VARIABLE.search(name) or _DATA_VARIABLE.search(name):
            continue
        for key in map(str.strip, (value, *value.split(","))):
            is_long = len(key) >= LONG_KEY_CHARS
            is_sure = is_long and (_CREDENTIAL.search(name) or _looks_random(key))
            is_likely = is_long or any(map(str.isdigit, key)) or _PASSWORD.search(name)
            if is_sure or (is_likely and len(key) >= MIN_KEY_CHARS and not only_sure):
                keys.add(key)
    return keys


def _looks_random(value: str) -> bool:
    """Return whether the value is long, and has a part that is neither a word nor a number."""
    return len(value) >= LONG_KEY_CHARS and any(
        len(word) >= LONG_KEY_CHARS or not (word.isalpha() or word.isdigit())
        for word in _WORD.findall(value)
    )


def looks_like_key(value: str) -> bool:
    """Return False for words, small numbers, source code, templates and digests of keys."""
    if not re.fullmatch(r"[\w.~+/=:@!-]+", text := unquote(value), re.ASCII):
        return False
    return len(text) >= (LONG_KEY_CHARS if text.isalpha() else MIN_KEY_CHARS)


def url_forms(key: str) -> list[str]:
    """Return the ways in which a key is written in URLs, always in the same order."""
    data = os.fsencode(key)
    return [key, quote(data), quote_plus(data), quote(quote_plus(data))]


def _digest(key: str) -> str:
    return f"***{hashlib.sha256(os.fsencode(key)).hexdigest()[:12]}"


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
    return _without_secret_members(text)


def _without_secret_members(text: str) -> str:
    """Return JSON text in which each string is emptied whose key names a credential."""
    pieces = []
    done = 0
    for at in match_starts(_NAME_END, '"', text):
        name = text[text.rfind('"', 0, at) : at]
        if at >= done and _IN_BODIES.search(name) and (value := _VALUE.match(text, at)):
            pieces += [text[done:at], '":""']
            done = value.end()
    return "".join([*pieces, text[done:]])


def with_credentials(query: str, present: str) -> str:
    """Undo `without_credentials`, taking the values from `present`, the query of a current call."""
    current = {
        name: value for name, value in _ARGUMENT.findall(present) if _CREDENTIAL.search(name)
    }
    return _ARGUMENT.sub(lambda match: f"{match[1]}={match[2] or current.get(match[1], '')}", query)
