"""Parse JSON one value at a time, with line numbers."""

from __future__ import annotations

import json
import math
import re
from collections import Counter
from collections.abc import Iterator
from typing import Any, TextIO

import msgspec

from quiesce.batch.task_files.task import ReadError, excerpt
from quiesce.batch.task_files.text import check_decoded

_BLOCK_SIZE = 1 << 16
# A number, literal or escape that ends this close to the end of the buffer may be incomplete.
_LOOKAHEAD = 32
# Joining files leaves their byte order marks between values.
_NOT_SPACE = re.compile(r"[^ \t\r\n\ufeff]")
_SURROGATE_ESCAPE = re.compile(r"\\u[dD][89a-fA-F]")
_CONSTANTS = {"NaN": None, "Infinity": "Infinity", "-Infinity": "-Infinity"}


def _unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a dict from a JSON object's members. Raises ValueError for a repeated key."""
    members = dict(pairs)
    if len(members) != len(pairs):
        [(key, _)] = Counter(key for key, _ in pairs).most_common(1)
        raise ValueError(f"The key {excerpt(key)} appears twice in one object. Remove one.")
    return members


def _finite_float(text: str) -> float:
    """Parse a JSON number. Raises ValueError if it overflows a float."""
    value = float(text)
    if math.isinf(value):
        raise ValueError(f"The number {excerpt(text)} is too large. Put it in quotes.")
    return value


_DECODER = json.JSONDecoder(
    object_pairs_hook=_unique_keys, parse_float=_finite_float, parse_constant=_CONSTANTS.get
)


def _check_surrogates(value: Any) -> None:
    """Raise ValueError if a string in `value` contains an unpaired surrogate."""
    try:
        msgspec.json.encode(value)
    except UnicodeEncodeError:
        raise ValueError(
            "A \\u escape holds half of a character, such as a cut emoji. Remove it."
        ) from None


def parse_json(text: str) -> Any:
    """Parse one complete value. Raise ValueError if it is invalid or has duplicate keys."""
    value = _DECODER.decode(text)
    _check_surrogates(value)
    return value


class Scanner:
    """A position in JSON text. Only the current value and one block are held in memory."""

    def __init__(self, text: TextIO, *, already_read: str = "", line: int = 1) -> None:
        self._text = text
        self._buffer = already_read
        self._position = 0
        self._at_end = False
        self._line = line
        self._counted_to = 0

    @property
    def line(self) -> int:
        """The line number of the current position."""
        self._line += self._buffer.count("\n", self._counted_to, self._position)
        self._counted_to = self._position
        return self._line

    def peek(self) -> str:
        """Skip white space and return the next character, or "" at the end of the file."""
        while not (found := _NOT_SPACE.search(self._buffer, self._position)):
            self._position = len(self._buffer)
            if not self._read_more():
                return ""
        self._position = found.start()
        return found[0]

    def accept(self, character: str) -> bool:
        """Consume `character` if it comes next."""
        if self.peek() != character:
            return False
        self._position += 1
        return True

    def value(self) -> Any:
        """Parse the value that starts at the current position. Call `peek` first."""
        while True:
            try:
                value, end = _DECODER.raw_decode(self._buffer, self._position)
                if _SURROGATE_ESCAPE.search(self._buffer, self._position, end):
                    _check_surrogates(value)
            except json.JSONDecodeError as error:
                unterminated = error.msg.startswith("Unterminated")
                if (unterminated or self._near_end(error.pos)) and self._read_more():
                    continue
                position = len(self._buffer) if unterminated else error.pos
                raise self._syntax_error(error.msg.removesuffix(" at"), position) from None
            except RecursionError:
                raise ReadError("The JSON is nested too deeply. Flatten it.", self.line) from None
            except ValueError as error:
                raise ReadError(str(error), self.line) from None
            if not (self._near_end(end) and self._read_more()):
                self._position = end
                return value

    def elements(self) -> Iterator[None]:
        """Enter an array and stop before each element, which the caller must consume."""
        return self._items("[", "]")

    def members(self) -> Iterator[str]:
        """Enter an object and yield each key. The caller must consume the key's value."""
        for _ in self._items("{", "}"):
            if self.peek() != '"':
                raise self._syntax_error("Expecting a key in double quotes", self._position)
            key = self.value()
            if not self.accept(":"):
                raise self._syntax_error("Expecting ':'", self._position)
            self.peek()
            yield key

    def _items(self, opening: str, closing: str) -> Iterator[None]:
        """Consume a bracketed, comma-separated sequence, and yield before each item."""
        self.accept(opening)
        while not self.accept(closing):
            yield
            if not self.accept(",") and self.peek() != closing:
                raise self._syntax_error(f"Expecting ',' or '{closing}'", self._position)

    def _near_end(self, position: int) -> bool:
        """Return whether a token at `position` may be cut off by the end of the buffer."""
        return position + _LOOKAHEAD > len(self._buffer)

    def _read_more(self) -> bool:
        """Read another block into the buffer. Return False at the end of the file."""
        if self._at_end:
            return False
        # Doubling the buffer keeps the time for one long value linear.
        block = self._text.read(max(_BLOCK_SIZE, len(self._buffer) - self._position))
        if not block:
            self._at_end = True
            return False
        self._line = self.line
        self._buffer = self._buffer[self._position :] + block
        self._position = self._counted_to = 0
        return True

    def _syntax_error(self, cause: str, position: int) -> ReadError:
        """Build the error for invalid JSON at a buffer position, with an excerpt and advice."""
        start = self.line
        line = start + self._buffer.count("\n", self._position, position)
        rest = self._buffer[position : position + 100].partition("\n")[0]
        before = self._buffer[max(0, position - 30) : position].rpartition("\n")[2]
        if "\0" in rest[:2]:
            check_decoded(before + rest, line, self._text.encoding)
        if position >= len(self._buffer):
            return ReadError(
                "The file ends in the middle of the JSON. "
                "If it is still being written, wait. Otherwise complete or remove its last task.",
                start,
            )
        if rest.startswith(("//", "/*", "#")):
            advice = "JSON has no comments, so remove this one."
        elif rest.startswith(("'", "True", "False", "None", "nan")):
            advice = "This looks like Python. Write the file with json.dumps."
        elif rest.startswith(("“", "”", "„")):
            advice = "Replace the typographic quotes with straight ones."
        elif "trailing comma" in cause or (
            rest.startswith(("}", "]")) and self._buffer[:position].rstrip().endswith(",")
        ):
            advice = "Remove the comma before the closing bracket."
        elif "control character" in cause:
            advice = "Close the string, or write its line breaks as \\n and its tabs as \\t."
        else:
            advice = "Correct it there."
        if line != start:
            advice += f" The value starts on line {start}."
        near = excerpt(before + rest[:30], 60)
        return ReadError(f"Invalid JSON near {near} ({cause}). {advice}", line)
