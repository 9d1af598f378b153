"""What a server answered, and the names of requests: shared by every server and by who replays."""

from __future__ import annotations

import functools
import hashlib
import json
from collections.abc import Iterable

from attrs import frozen

from quiesce.participants.gym.protocol.loose_json import json_of

# Fields of a JSON body that name the run: they differ from run to run of one history.
IDENTITY_FIELDS = frozenset({"_ng_rollout_id", "_ng_attempt_index"})
_OF_THE_CONNECTION = frozenset(
    {"connection", "content-length", "date", "keep-alive", "server", "transfer-encoding"}
)
# Of every request: a loop's client may know codings that cannot be undone here (W37).
UNCOMPRESSED = {"accept-encoding": "identity"}
MAX_DIGITS = 18  # of a number in a header: it fits into 64 bits


@frozen
class Reply:
    """What a server answered. body: decoded, unless a header says otherwise; headers: without
    those of the connection."""

    status: int
    headers: tuple[tuple[str, str], ...]
    body: bytes

    @property
    def good(self) -> bool:
        return self.status < 400


def headers_of(raw: Iterable[tuple[bytes, bytes]]) -> tuple[tuple[str, str], ...]:
    """Of an answer that httpx has read, without those of its connection. As Latin-1, so that every
    byte comes back."""
    pairs = ((name.decode("latin-1").lower(), value.decode("latin-1")) for name, value in raw)
    return tuple(
        (name, value)
        for name, value in pairs
        if name not in _OF_THE_CONNECTION and not (name == "content-encoding" and _undone(value))
    )


@functools.lru_cache(16)
def _undone(codings: str) -> bool:
    """httpx undoes those that it asks for, which depends on what is installed."""
    import httpx

    known = httpx.Client(transport=httpx.BaseTransport()).headers["accept-encoding"].split(", ")
    return any(coding.strip() in ("identity", *known) for coding in codings.lower().split(","))


def whole_number(text: str) -> int | None:
    """What a header says, if it is a whole number >= 0."""
    is_one = text.isascii() and text.isdigit() and len(text) <= MAX_DIGITS
    return int(text) if is_one else None


def body_digest(body: bytes) -> str:
    """Digest of a request's body without identity fields."""
    if may_name_the_run(body):
        body = _without_identity(body)
    return hashlib.sha256(body).hexdigest()


def may_name_the_run(body: bytes, start: int = 0) -> bool:
    """Return whether the name of an identity field is in `body[start:]`."""
    return any(body.find(name.encode(), start) >= 0 for name in IDENTITY_FIELDS)


def _without_identity(body: bytes) -> bytes:
    data = json_of(body)
    if not isinstance(data, dict):
        return body
    kept = {name: value for name, value in data.items() if name not in IDENTITY_FIELDS}
    return json.dumps(kept, sort_keys=True).encode()


def call_id(number: int) -> str:
    return f"call-{number}"


def call_number(call_id: str) -> int:
    """3 for `call-3`. Raises ValueError on anything else."""
    digits = call_id.removeprefix("call-")
    if call_id != f"call-{digits}" or not digits.isascii() or not digits.isdigit():
        raise ValueError(f"{call_id[:80]!r} is not a model call such as 'call-3'")
    return int(digits)
