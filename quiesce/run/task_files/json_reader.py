"""Read tasks from JSONL, JSON arrays, and objects that wrap an array, one value at a time."""

from __future__ import annotations

import json
import math
import re
import shlex
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Any, TextIO

import msgspec
from attrs import define

from quiesce.run.task_files.task import (
    MAX_RECORD_SIZE,
    PROMPT_FIELDS,
    OversizedRecord,
    ReadError,
    Task,
    excerpt,
)
from quiesce.run.task_files.text import refuse_nul

_BLOCK_SIZE = 1 << 16
# A number, literal or escape that ends this close to the end of the buffer may be incomplete.
_LOOKAHEAD = 32
# Joining files leaves their byte order marks between values.
_NOT_SPACE = re.compile(r"[^ \t\r\n\ufeff]")
_SURROGATE_ESCAPE = re.compile(r"\\u[dD][89a-fA-F]")

# Longer lines go to the scanner, because one line may hold the whole file.
_MAX_LINE_LENGTH = 1 << 20
# After this many elements, a list is taken for the tasks without waiting for the keys after it.
_LONG_LIST = 1000
_LIST_KEYS = frozenset(
    [
        "data",
        "tasks",
        "rows",
        "items",
        "records",
        "examples",
        "instances",
        "samples",
        "questions",
        "problems",
        "prompts",
    ]
)
_METADATA_KEYS = frozenset(
    [
        "version",
        "meta",
        "metadata",
        "schema",
        "$schema",
        "info",
        "count",
        "total",
        "license",
        "canary",
    ]
)
# These hold lists of objects, but belong to one task.
_CHAT_KEYS = frozenset(["messages", "conversations", "prompt", "input", "tools"])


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


_DECODER = json.JSONDecoder(object_pairs_hook=_unique_keys, parse_float=_finite_float)


def _check_surrogates(value: Any) -> None:
    """Raise ValueError if a string in `value` contains an unpaired surrogate."""
    try:
        msgspec.json.encode(value)
    except UnicodeEncodeError:
        raise ValueError(
            "A \\u escape holds half of a character, such as a truncated emoji. Remove it."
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
        """Return whether a token at `position` may be truncated by the end of the buffer."""
        return position + _LOOKAHEAD > len(self._buffer)

    def _read_more(self) -> bool:
        """Read another block into the buffer. Return False at the end of the file."""
        if self._at_end:
            return False
        held = len(self._buffer) - self._position
        if held > MAX_RECORD_SIZE:
            raise OversizedRecord(self.line)
        # Doubling the buffer keeps the time for one long value linear.
        block = self._text.read(max(_BLOCK_SIZE, min(held, MAX_RECORD_SIZE - held)))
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
        refuse_nul(rest[:2], line)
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


def read_json(
    text: TextIO,
    *,
    forced_format: str | None,
    named_jsonl: bool,
    tasks_key: str | None,
    is_one_of_many: bool,
) -> Iterator[Task]:
    r"""Return the file's tasks. The first value alone decides how the file is laid out.

    Args:
        text: The file, with its line ends translated to "\n".
        forced_format: The value of --format.
        named_jsonl: Whether the file's extension says JSONL.
        tasks_key: The value of --tasks-key.
        is_one_of_many: Whether the file is one of several JSON files, so that an object that is
            alone in it is a task unless it looks like a table.
    """
    if named_jsonl and not (forced_format or tasks_key):
        _check_first_line(text)
    scanner = Scanner(text)
    first = scanner.peek()
    key = tasks_key
    if first == "{" and key is None and forced_format != "jsonl":
        try:
            key = _find_wrapper_key(scanner, named_jsonl and forced_format is None)
        except _AmbiguousObject:
            text.seek(0)
            again = Scanner(text)
            if not (is_one_of_many and again.peek()) or _is_table(again.value()):
                raise
    text.seek(0)
    reader = _Reader(forced_format, key, key_is_guessed=tasks_key is None)
    if key is not None or first == "[":
        return reader.read_values(Scanner(text), at_start=True)
    return reader.read_lines(text)


def _check_first_line(text: TextIO) -> None:
    """Refuse an oversized object at once, because searching it for tasks could take minutes."""
    size = 0
    if text.read(1) == "{":
        while (part := text.readline(_BLOCK_SIZE)) and not part.endswith("\n"):
            size += len(part)
            if size > MAX_RECORD_SIZE:
                raise OversizedRecord(1, "If this line has many tasks, pass --format json.")
    text.seek(0)


@define
class _Reader:
    """Reads tasks from JSON or JSONL text."""

    forced_format: str | None
    key: str | None
    key_is_guessed: bool
    _last_line: int = 0
    _tasks_on_line: int = 0

    def read_lines(self, text: TextIO) -> Iterator[Task]:
        """Yield one task per line, switching to the general JSON parser if a line is not a task."""
        decode, encode = msgspec.json.Decoder(dict).decode, msgspec.json.Encoder().encode
        for number, line in enumerate(iter(partial(text.readline, _MAX_LINE_LENGTH), ""), 1):
            try:
                value = decode(line)
                # msgspec drops duplicate keys silently. Each dropped key takes a colon with it.
                colons = line.count(":")
                if colons != len(value) and (
                    colons != encode(value).count(b":") or "\\u003" in line
                ):
                    value = parse_json(line)
            except (ValueError, RecursionError):
                if line.isspace() and line.endswith("\n"):
                    continue
                value = _parse_unusual_line(line)
            if value is None or line[-1] != "\n":
                yield from self.read_values(Scanner(text, already_read=line, line=number))
                return
            yield Task(f"line {number}", value)

    def read_values(self, scanner: Scanner, *, at_start: bool = False) -> Iterator[Task]:
        """Yield the tasks in all remaining top-level JSON values.

        `at_start` says whether the scanner is at the file's first value.
        """
        while first := scanner.peek():
            if first == "{" and self.key is not None and (at_start or not self.key_is_guessed):
                yield from self._read_wrapper(scanner, self.key)
            elif first == "[":
                self._check_array_is_allowed(scanner, at_start)
                for _ in scanner.elements():
                    yield self._read_task(scanner)
            else:
                task = self._read_task(scanner)
                if self.key is not None and isinstance(task.fields.get(self.key), list):
                    raise _AmbiguousObject(self.key, task.where)
                yield task
            at_start = False
            scanner.accept(",")

    def _check_array_is_allowed(self, scanner: Scanner, at_start: bool) -> None:
        """Raise ReadError if a top-level array cannot be assumed to be a list of tasks.

        It can with --format json, or as the file's first value (`at_start`) without --format jsonl.
        """
        if self.forced_format != "json" and (self.forced_format == "jsonl" or not at_start):
            raise ReadError(
                "This array could be one task or a list of tasks. If its elements are tasks, pass "
                '--format json. Otherwise make each task an object, such as {"messages": [...]}.',
                scanner.line,
            )

    def _read_wrapper(self, scanner: Scanner, key: str) -> Iterator[Task]:
        """Yield the tasks listed under `key` in the next JSON object."""
        start, found = scanner.line, False
        for name in scanner.members():
            if name == key and found:
                raise ReadError(f"The key {key!r} appears twice. Remove one.", scanner.line)
            if name == key and scanner.peek() == "[":
                found = True
                for _ in scanner.elements():
                    yield self._read_task(scanner)
            elif self.key_is_guessed and name not in _METADATA_KEYS:
                raise _AmbiguousObject(key, start)
            else:
                _skip(scanner)
        if not found:
            raise ReadError(f"This object has no list named {key!r}. Correct --tasks-key.", start)

    def _read_task(self, scanner: Scanner) -> Task:
        """Read the next JSON value as a task. Raises ReadError unless it is an object or text."""
        line = scanner.line
        self._tasks_on_line = self._tasks_on_line + 1 if line == self._last_line else 1
        self._last_line = line
        where = f"line {line}"
        if self._tasks_on_line > 1:
            where += f", task {self._tasks_on_line}"
        value = scanner.value()
        if isinstance(value, str):
            return Task(where, {"task": value})
        if not isinstance(value, dict):
            found = excerpt(msgspec.json.encode(value).decode())
            raise ReadError(
                f"A task must be an object or a string, but this is {found}. Remove it, or "
                'write it as {"task": ...}. From pandas, use to_json(orient="records").',
                where,
            )
        return Task(where, value)


def _parse_unusual_line(line: str) -> Any:
    """Parse a JSONL line that the fast decoder refused, such as one with NaN or a bare string.

    Returns the task's fields, or None if the line is not one complete object or string.
    """
    try:
        value = parse_json(line)
    except (ValueError, RecursionError):
        return None
    if isinstance(value, str):
        return {"task": value}
    return value if isinstance(value, dict) else None


def _find_wrapper_key(scanner: Scanner, named_jsonl: bool) -> str | None:
    """Return the key under which the first object lists the tasks, or None if it is a task."""
    start = scanner.line
    list_key = objects_key = None
    only_metadata = only_containers = True
    is_empty, may_nest_tasks = True, False
    for key in scanner.members():
        first = scanner.peek()
        # pandas writes a series as {"0": ..., "1": ...}.
        only_containers &= first in ("[", "{") or key.isdigit()
        is_empty = False
        if first == "[" and key in _LIST_KEYS and list_key is None:
            list_key = key
            for count, _ in enumerate(scanner.elements()):
                if count == 0 and scanner.peek() not in ("{", '"'):
                    only_metadata = False
                if count == _LONG_LIST and only_metadata:
                    return _confirm_wrapper(key, start, named_jsonl and scanner.line == start)
                scanner.value()
            continue
        # In JSONL, every task may carry the canary.
        only_metadata &= key in _METADATA_KEYS and not (named_jsonl and key == "canary")
        has_objects = _skip(scanner)
        if first == "{":
            may_nest_tasks |= has_objects or key in _LIST_KEYS
        elif has_objects and key in _CHAT_KEYS:
            only_containers = False
        elif has_objects:
            objects_key = objects_key or key
    is_jsonl = named_jsonl and scanner.line == start
    if list_key and only_metadata:
        return _confirm_wrapper(list_key, start, is_jsonl)
    if scanner.peek() or is_empty:
        return None
    # The object is alone in the file, so it could be a whole data set in an unknown layout.
    if list_key or only_containers or ((objects_key or may_nest_tasks) and not is_jsonl):
        raise _AmbiguousObject(list_key or objects_key, start)
    return None


def _is_table(members: dict[str, Any]) -> bool:
    """Return whether an object seems to hold several tasks, in a list, by id or by column."""
    # An id proves nothing, because data sets have one too.
    own = (value for key, value in members.items() if key.lower() in PROMPT_FIELDS)
    if any(isinstance(value, str | int) for value in own):
        return False
    values = list(members.values())
    if len(values) == 1 or all(map(str.isdigit, members)):
        return True
    if all(isinstance(value, dict) for value in values):
        return bool(set.intersection(*map(set, values)))
    lists = {key: value for key, value in members.items() if value and isinstance(value, list)}
    if len(lists) == len(values) and not any(isinstance(one[0], list | dict) for one in values):
        return len(set(map(len, values))) == 1
    # The examples and the test cases within one task have an input or a text too.
    prompts = PROMPT_FIELDS - {"input", "text"}
    return any(isinstance(members.get(key), list | dict) for key in _LIST_KEYS) or any(
        isinstance(one[0], dict) and not prompts.isdisjoint(one[0]) for one in lists.values()
    )


def _confirm_wrapper(key: str, line: int, is_jsonl: bool) -> str:
    """Return `key`, under which the file's first object seems to list the tasks.

    Raises ReadError if the file looks like JSONL, where that object could itself be a task.
    """
    # In JSONL, a second line would show that the first one was a task after all.
    if is_jsonl:
        raise _AmbiguousObject(key, line)
    return key


def _skip(scanner: Scanner, depth: int = 0) -> bool:
    """Consume a value piece by piece, and return whether it contains a list of objects."""
    first, has_objects = scanner.peek(), False
    if first == "[":
        for _ in scanner.elements():
            has_objects |= isinstance(scanner.value(), dict)
    elif first == "{" and depth < 3:
        for key in scanner.members():
            has_objects |= _skip(scanner, depth + 1) and key not in _CHAT_KEYS
    else:
        scanner.value()
    return has_objects


class _AmbiguousObject(ReadError):
    """A JSON object could be one task or a collection of them."""

    def __init__(self, key: str | None, where: int | str) -> None:
        otherwise = (
            f"If the tasks are the list under {key!r}, pass --tasks-key {shlex.quote(key)}."
            if key
            else 'Otherwise write the tasks as a list. From pandas, use to_json(orient="records").'
        )
        super().__init__(
            "This object could be one task or a collection of tasks. "
            f"If it is one task, pass --format jsonl. {otherwise}",
            where,
        )
