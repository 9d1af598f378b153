"""Validates a server's URL when it is configured, instead of failing in the first call."""

from __future__ import annotations

import re

import httpx

from quiesce.util.parsing import nearest
from quiesce.util.secrets import redacted_url

SCHEMES = ("http", "https")
_SCHEME = re.compile(r"(\w*)(?::[/\\]+|;?//)")  # also matches typos: `htp://`, `http:/`, `http//`


def base_url(url: str, argument: str) -> httpx.URL:
    """Validate and parse a server's base URL.

    Raises ValueError with `argument` and the fix. The error never contains a password or a query.
    """
    if not isinstance(url, str | httpx.URL) or not (text := str(url)).strip():
        raise ValueError(f"{argument}: the URL is missing: give one such as 'http://10.0.0.7:8000'")
    if problem := _problem(text):
        raise ValueError(f"{argument}: {_shown(text)!r} {problem}")
    return httpx.URL(text)


def _problem(text: str) -> str | None:
    """Describe what is wrong with a base URL and how to fix it, or return None if it is valid."""
    if text != text.strip() or not text.isprintable():
        return "has a space, line break or invisible character: remove it"
    if text[0] in "'\"":
        return "includes its quotes: remove them"
    if text.startswith(("unix:", "/")):
        return "is a path: give an http:// URL, and a Unix socket as GymServer(..., socket=PATH)"
    if not text.lower().startswith(("http://", "https://")):
        typed = _SCHEME.match(text)
        scheme, rest = (nearest(typed[1], SCHEMES), text[typed.end() :]) if typed else (None, text)
        meant = _shown(f"{scheme or 'http'}://{rest}")
        return f"must start with http:// or https://: write {meant!r}"
    try:
        url = httpx.URL(text)
    except httpx.InvalidURL:  # its message quotes the port, which may be half of a password
        return "is not a URL: check the port, and write special characters of a password as %XX"
    if url.query or url.fragment:
        return "has a query or fragment, so no route can be appended: remove it"
    is_name = re.fullmatch(r"[\w.-]+", url.host) and url.host not in SCHEMES
    if not (is_name or ":" in url.host):  # httpx has checked IPv6 addresses
        return "has no valid host: look for a space, an unset variable or a repeated scheme"
    if url.port is not None and not 0 <= url.port < 1 << 16:
        return "has a port outside 0 to 65535: correct it"
    return None


def _shown(text: str) -> str:
    """Redact a URL. Without a valid scheme, anything before an @ may be a password."""
    return redacted_url(text if re.match(r"\w+://", text) else re.sub(r"(?s).*@", "***@", text))
