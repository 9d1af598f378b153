"""Checks the paths of forwarded requests, however a later server or proxy may interpret them."""

from __future__ import annotations

import functools
import posixpath
import re
from urllib.parse import unquote

import httpx

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire

MAX_DECODED = 4  # rounds of percent-decoding; no chain of proxies does more
_PASSED_OVER = re.compile(r"(?s)[\0- ]|[;?#].*")


def below(base: httpx.URL, route: bytes) -> httpx.URL:
    """Append `route`, an encoded path with its query, to `base` without changing any byte.

    Raises Refused(bad_request) if the route could escape the path of `base` (W28).
    """
    if not route.startswith(b"/"):
        raise Refused(wire.BAD_REQUEST, "the request target must be a path")
    path = base.raw_path.rstrip(b"/")
    if path and ".." in segments(route):
        raise Refused(wire.BAD_REQUEST, "write the path without '..', encoded or not")
    return base.copy_with(raw_path=path + route)


@functools.lru_cache(256)  # loops call a few routes very often
def is_control(route: bytes) -> bool:
    """Return whether the route could reach a control route, even below a proxy's path prefix."""
    path = posixpath.normpath("/".join(segments(route)))
    return f"{wire.PREFIX}/" in f"/{path}/".lower()


@functools.lru_cache(256)
def segments(route: bytes) -> tuple[str, ...]:
    """Return the segments of a route's path, as the most lenient server would read them.

    The path is decoded repeatedly, and a backslash counts as `/`. Each segment loses its blanks,
    its control characters, and whatever follows a `;`, `?` or `#`.
    """
    path = route.partition(b"?")[0].decode("ascii")
    for _ in range(MAX_DECODED):
        path = unquote(path)
    parts = path.replace("\\", "/").split("/")
    return tuple(_PASSED_OVER.sub("", segment) for segment in parts)
