"""How a server reports the time that it has worked on a call, without quiesce's delays."""

from __future__ import annotations

import re

# On a call, it requests a report. On a response, it is the report: the seconds worked, and the
# longest stretch of them in which the response was silent.
# A stored report of 0.4.0 may have a third number.
HEADER = "x-quiesce-work"
# In a tool's recorded response: the report for the call that made it. It is stored, and not sent.
RECORDED = "x-quiesce-recorded-work"
# On a call to a stateless tool: the caller removes a report that follows a stream's body.
READS_TRAILER = "x-quiesce-reads-work-trailer"
# Of policy and terminal servers, and a job's tools: GET reports on the call whose id is in HEADER.
ROUTE = "/x-quiesce/work"
_REPORT = re.compile(r"(\d{1,12}\.\d+) (\d{1,12}\.\d+)(?: -?\d{1,12}\.\d+)?")
_TRAILER = f"\n\n: {HEADER} ".encode()
_TRAILER_BYTES = 100


def encode(worked_s: float, silent_s: float) -> str:
    return f"{max(0.0, worked_s):.7f} {max(0.0, silent_s):.7f}"


def decode(report: str) -> tuple[float, float] | None:
    found = _REPORT.fullmatch(report)
    return (float(found[1]), float(found[2])) if found else None


def trailer(report: str) -> bytes:
    """Return the last bytes of a stream, whose headers were sent before its report was known."""
    return _TRAILER + report.encode()


def split_trailer(body: bytes) -> tuple[bytes, str]:
    """Return a stream's body without its trailer, and the report, which may be empty."""
    at = body.rfind(_TRAILER, -_TRAILER_BYTES)
    return (body, "") if at < 0 else (body[:at], body[at + len(_TRAILER) :].decode("latin-1"))
