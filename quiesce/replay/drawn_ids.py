"""Recognizes the ids that a run or a tool session has drawn, in the names that it uses."""

from __future__ import annotations

import base64
import os
import re

HEAD_BYTES = 3
TAIL_BYTES = 2
MAX_IDS = 4096
_KEPT_BYTES = HEAD_BYTES + TAIL_BYTES
_WORD = re.compile(r"[^\W_]{4,}")
# What a time, a hash or a number leaves in a name.
_GENERATED = re.compile(r"(\d\D?){6}|[0-9a-f]{8}")


class DrawnIds:
    """The two ends of each id, which survive in an id that is shortened.

    Attributes:
        has_unknown: Whether some were too short or too many to be recognized.
    """

    has_unknown = False

    def __init__(self) -> None:
        self._ends = b""

    def add(self, data: bytes) -> None:
        if len(data) < HEAD_BYTES or len(self._ends) >= MAX_IDS * _KEPT_BYTES:
            self.has_unknown = True
        else:
            self._ends += data[:HEAD_BYTES] + data[-TAIL_BYTES:]

    def are_in(self, text: str) -> bool:
        """Return whether the text has one, as a UUID, in hexadecimal or in base64."""
        ends = self._ends
        lower = text.lower()
        for at in range(0, len(ends), _KEPT_BYTES):
            head = ends[at : at + HEAD_BYTES]
            tail = ends[at + HEAD_BYTES : at + _KEPT_BYTES]
            is_hexadecimal = head[:TAIL_BYTES].hex() in lower or tail.hex() in lower
            if is_hexadecimal or base64.urlsafe_b64encode(head).decode() in text:
                return True
        return False


def looks_generated(path: str, known: str = "") -> bool:
    """Return whether a path's last part may come from an id or a time, and not from `known`."""
    name = _WORD.sub(lambda word: "" if word[0] in known else word[0], os.path.basename(path))
    return _GENERATED.search(name) is not None
