"""Finds long arrays of token ids in JSON text without reading all of it."""

from __future__ import annotations

import re
from collections.abc import Iterator

PROBE_EVERY_BYTES = 2048  # A shorter array may be missed.
_IDS = re.compile(rb"[\d,\s]{32}")


def id_array_spans(text: bytes) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each long pair of brackets that seems to hold only numbers.

    The spans are in order and do not overlap. They are guesses: one may be inside a string.
    """
    end, probe = 0, PROBE_EVERY_BYTES
    while probe < len(text):
        if _IDS.match(text, probe):
            start, end = text.rfind(b"[", end, probe), text.find(b"]", probe) + 1
            if not end:
                return
            if start >= 0:
                yield start, end
        probe = max(probe, end) + PROBE_EVERY_BYTES
