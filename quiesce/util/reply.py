"""HTTP responses and the ids and digests of requests, as all servers and the replay use them."""

from __future__ import annotations

import functools
import hashlib
import itertools
import json
import re
from collections.abc import Iterable

from attrs import frozen

from quiesce.util.json_values import json_of
from quiesce.util.scanning import match_starts

# Fields of a JSON body that identify the run, and so differ between the runs of one history.
IDENTITY_FIELDS = frozenset({"_ng_rollout_id", "_ng_attempt_index"})
_IDENTITY_FIELD = re.compile("|".join(IDENTITY_FIELDS).encode())
_CONNECTION_HEADERS = frozenset(
    {"connection", "content-length", "date", "keep-alive", "server", "transfer-encoding"}
)
# Sent with every request, because a loop's client may accept encodings that we cannot decode (W37).
UNCOMPRESSED = {"accept-encoding": "identity"}
# Marks a model server's error that the sampled text caused. Such a call is never repeated.
UNPARSABLE = ("x-quiesce-unparsable", "yes")
PICKLED = ("content-type", "application/x-python-pickle")  # marks such an outcome of a step
MAX_DIGITS = 18  # so that a number in a header fits into 64 bits


@frozen
class Reply:
    """A server's complete HTTP response.

    Attributes:
        headers: The headers, except those that describe the connection.
        body: The decoded body, unless `headers` still has a content encoding.
    """

    status: int
    headers: tuple[tuple[str, str], ...]
    body: bytes

    @property
    def good(self) -> bool:
        """Whether the status is below 400."""
        return self.status < 400


def as_unparsable(reply: Reply) -> Reply:
    """Mark a model server's error as one that the sampled text caused."""
    return Reply(reply.status, (*reply.headers, UNPARSABLE), reply.body)


def reply_headers(raw: Iterable[tuple[bytes, bytes]]) -> tuple[tuple[str, str], ...]:
    """Return the headers for a `Reply`, from those of a response that httpx has read.

    They are decoded as Latin-1, which preserves every byte.
    """
    # The pairs are new, because the collector never untracks a cached one that it has frozen.
    pairs = filter(None, itertools.starmap(_reply_header, raw))
    return tuple((name, value) for name, value in pairs)


@functools.lru_cache(256)  # Most headers recur, so the replies in journals can share them.
def _reply_header(raw_name: bytes, raw_value: bytes) -> tuple[str, str] | None:
    name = raw_name.decode("latin-1").lower()
    value = raw_value.decode("latin-1")
    if name in _CONNECTION_HEADERS or (name == "content-encoding" and _is_decoded_by_httpx(value)):
        return None
    return name, value


@functools.lru_cache(16)
def _is_decoded_by_httpx(codings: str) -> bool:
    """Return whether httpx decodes this content encoding, which depends on what is installed."""
    import httpx

    supported = httpx.Client(transport=httpx.BaseTransport()).headers["accept-encoding"].split(", ")
    return any(coding.strip() in ("identity", *supported) for coding in codings.lower().split(","))


def parse_unsigned(text: str) -> int | None:
    """Parse a header value as a non-negative integer, or return None if it is not one."""
    is_valid = text.isascii() and text.isdigit() and len(text) <= MAX_DIGITS
    return int(text) if is_valid else None


def body_digest(body: bytes) -> str:
    """Return the digest of a request body, ignoring its rollout id and run number."""
    if may_name_the_run(body):
        body = _without_identity(body)
    return hashlib.sha256(body).hexdigest()


def may_name_the_run(body: bytes, start: int = 0) -> bool:
    """Return whether `body[start:]` has the field name of the rollout id or the run number."""
    return next(match_starts(_IDENTITY_FIELD, b"_", body, start), None) is not None


def _without_identity(body: bytes) -> bytes:
    """Return a JSON body with sorted keys, and without the rollout id and run number."""
    data = json_of(body)
    if not isinstance(data, dict):
        return body
    rest = {name: value for name, value in data.items() if name not in IDENTITY_FIELDS}
    return json.dumps(rest, sort_keys=True).encode()


def call_id(number: int) -> str:
    """Return the id of the model call with this number, such as `call-3`."""
    return f"call-{number}"


def call_number(call_id: str) -> int:
    """Return the number in a call id, such as 3 for `call-3`, or raise ValueError."""
    digits = call_id.removeprefix("call-")
    if call_id != f"call-{digits}" or not digits.isascii() or not digits.isdigit():
        raise ValueError(f"{call_id[:80]!r} is not a model call such as 'call-3'")
    return int(digits)
