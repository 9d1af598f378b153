"""Makes a server's cookies valid for a loop that calls it as `http://NAME` (W55)."""

from __future__ import annotations

import httpx
from attrs import evolve

from quiesce.participants.gym.protocol.reply import Reply


def for_service_name(reply: Reply, base: httpx.URL) -> Reply:
    """Remove from each cookie what ties it to the server's real address, `base`.

    The loop's client would otherwise reject the cookie, or never send it back.
    """
    if all(name != "set-cookie" for name, _ in reply.headers):
        return reply
    prefix = base.raw_path.decode("latin-1").rstrip("/")
    headers = (
        (name, _rewritten(value, prefix) if name == "set-cookie" else value)
        for name, value in reply.headers
    )
    return evolve(reply, headers=tuple(headers))


def _rewritten(cookie: str, prefix: str) -> str:
    """Return the cookie without Domain and Secure, and with `prefix` removed from its Path."""
    pair, *attributes = cookie.split(";")
    kept = [pair]
    for attribute in attributes:
        name, _, value = (part.strip() for part in attribute.partition("="))
        if name.lower() == "path" and prefix and f"{value}/".startswith(f"{prefix}/"):
            kept.append(f" Path={value.removeprefix(prefix) or '/'}")
        elif name.lower() not in ("domain", "secure"):
            kept.append(attribute)
    return ";".join(kept)
