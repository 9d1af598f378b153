"""Compares the model requests of a restored program with those of uninterrupted runs."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from itertools import zip_longest

from quiesce.participants.gym.servers.program.requests import Request, settled, texts_in
from quiesce.participants.testing.differences import difference

# Durations and the ids of parallel calls are masked. They vary, but two runs can agree by chance.
_INCIDENTAL = re.compile(r"\b\d+(\.\d+)? ?(ms|s|seconds)\b|(?<=_ms: )\d+|(?<=call_)\d+")
Requests = Mapping[int, Request]  # by the number of the call
Parts = list[list[str]]  # The lines of the tools and system prompt, then those of each message.


def first_unexpected(restored: Requests, whole: Requests, second: Requests, saved: int) -> str:
    """Describe the first restored request that the uninterrupted run did not send, or return "".

    Args:
        restored: The requests after the restore.
        whole: The requests of the run from which the snapshot was taken.
        second: The requests of another uninterrupted run. Lines that differ between the two runs
            are not compared, unless they are in the snapshot.
        saved: The number of the last request in the snapshot.
    """
    expected = {number: _parts(request) for number, request in whole.items()}
    others = {number: _parts(second.get(number, request)) for number, request in whole.items()}
    fixed = {line for at in expected if at <= saved for part in expected[at] for line in part}
    for number, request in restored.items():
        parts = _parts(request)
        # Parallel conversations may have made their calls in another order.
        found = {at: _difference(parts, expected[at], others[at], fixed) for at in expected}
        if all(found.values()):
            return (
                f"the model saw something else in call {number}: {found.get(number, 'it is new')}"
            )
    return ""


def _parts(request: Request) -> Parts:
    """Return the lines of the tools and system prompt, then of each message, masking timings."""
    parts = [request.tools, request.head], *map(settled, request.items)
    return [_INCIDENTAL.sub("#", "\n".join(texts_in(part))).split("\n") for part in parts]


def _difference(parts: Parts, expected: Parts, other: Parts, fixed: Collection[str]) -> str:
    """Describe the first line that differs from `expected` and should not vary, or return ""."""
    if len(parts) != len(expected):
        return f"{len(parts) - 1} messages, not {len(expected) - 1}"
    for index, (lines, wanted) in enumerate(zip(parts, expected, strict=True)):
        varied = other[index] if index < len(other) else wanted
        if len(varied) != len(wanted) and not all(line in fixed for line in wanted):
            continue  # its lines cannot be paired
        for line, want, vary in zip_longest(lines, wanted, varied):
            if line != want and (want == vary or want in fixed):
                place = f"message {index}" if index else "its tools or system prompt"
                return difference(line, want, f"a line of {place}")
    return ""
