"""Refuses the rows of a table that may be footnotes, headings or totals.

A row with one filled cell can be a note, or a task whose other cells are optional. The layout and
the tasks above it decide.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from attrs import define

from quiesce.run.task_files.task import ID_FIELDS, PROMPT_FIELDS, ReadError, Task, excerpt

BLANK = " \t\r\n\xa0\x1a"
MAX_FOOTNOTE_ROWS = 5
MIN_ROWS_FOR_RULE = 3  # that fill a column or share a font, before an exception means something
_LABEL = re.compile(
    r"(?i)(sources?|(foot)?notes?|remarks?|(grand |sub)?totals?|sum|average|mean) ?(:|$)|[†‡©]"
)
_ANSWER_NAME = re.compile(r"(?i)answer|solution|target|label|expected|truth")
_CODE = re.compile(r"\S*\d\S*", re.ASCII)


class FontStyle(NamedTuple):
    size: float
    is_bold: bool
    is_italic: bool


@define
class TableRow:
    """A row's task, and what the layout says about it.

    Attributes:
        is_apart: Whether a blank row or a sum sets it apart from the row above.
        is_note: What a declared table, merged cells or a sum say that it is, if they do.
        font: That of its first filled cell.
    """

    task: Task
    line: int
    is_apart: bool
    is_note: bool | None = None
    font: FontStyle | None = None


def refuse_notes(rows: Iterator[TableRow]) -> Iterator[Task]:
    """Yield the task of each row. Raises ReadError at a row that may be a note."""
    above = _RowsAbove()
    held: list[TableRow] = []  # lone cells, until it is known whether they end the table
    try:
        for row in rows:
            fields = row.task.fields
            is_lone = len(_filled(fields) if "" in fields.values() else fields) == 1
            held.append(row)
            while len(held) > (MAX_FOOTNOTE_ROWS if is_lone else 0):
                if above.is_note(first := held.pop(0), is_at_end=False):
                    held.clear()
                    raise _note_error(first)
                yield above.add(first)
    except ReadError:
        yield from _checked(held, above)  # The rows before an error are still tasks.
        raise
    yield from _checked(held, above)


def _checked(last_rows: list[TableRow], above: _RowsAbove) -> Iterator[Task]:
    for row in last_rows:
        if above.is_note(row, is_at_end=True):
            raise _note_error(row)
        yield above.add(row)


def _note_error(row: TableRow) -> ReadError:
    text = " ".join(dict.fromkeys(row.task.fields.values()))
    return ReadError(
        f"{excerpt(text)} looks like a note, a heading or a total. Remove the row. If it is a "
        "task, pass --notes-are-tasks.",
        row.line,
    )


class _RowsAbove:
    """What the tasks so far have in common."""

    def __init__(self) -> None:
        self._count = 0
        self._gaps = 0
        self._first: dict[str, str] = {}
        self._previous: dict[str, str] = {}
        self._optional: set[str] = set()  # columns that some task has left empty
        self._sufficient: set[str] = set()  # columns that were the only filled one of some task
        self._fonts: set[FontStyle] = set()

    def add(self, row: TableRow) -> Task:
        fields = dict(row.task.fields)  # --column-type converts the task's own in place.
        if "" in fields.values():
            filled = _filled(fields)
            self._optional.update(fields.keys() - filled.keys())
            if len(filled) == 1 and self._count:  # The first row may be the first of the headings.
                self._sufficient.update(filled)
        if row.font:
            self._fonts.add(row.font)
        self._count += 1
        self._gaps += row.is_apart
        self._first = self._first or fields
        self._previous = fields
        return row.task

    def is_note(self, row: TableRow, *, is_at_end: bool) -> bool:
        fields = row.task.fields
        is_unusual = "" in fields.values() or next(iter(fields.values())).endswith(":")
        if row.is_note or not (row.is_apart or is_at_end or is_unusual):
            return bool(row.is_note)
        filled = _filled(fields)
        name, text = next(iter(filled.items()))
        above = self._previous.get(name, "")
        is_apart = row.is_apart and self._gaps < self._count
        has_label = bool(above and _LABEL.match(text) and not _LABEL.match(above))
        breaks_numbers = above.isdigit() and " " in text
        if len(filled) > 1:
            if has_label and _LABEL.fullmatch(text):
                return is_apart or text.endswith(":")
            is_header = all(cell in fields for cell in filled.values())
            return is_apart and (is_header or (breaks_numbers and name.lower() in ID_FIELDS))
        is_id = _CODE.fullmatch(text) and _CODE.fullmatch(above) and not _ANSWER_NAME.search(name)
        if is_id or text.endswith(("?", "\N{FULLWIDTH QUESTION MARK}")):
            return False
        is_fine_print = is_at_end and row.is_note is None and self._is_fine_print(row.font)
        if len(fields) == 1:
            return is_fine_print or (has_label and (is_apart or (is_at_end and ":" in text)))
        has_label |= bool(above) and text.startswith(("*", "#")) and text[0] != above[0]
        is_usual = name in self._sufficient
        if is_fine_print or (has_label and (is_apart or is_at_end or not is_usual)):
            return True
        if row.is_note is False or _filled(self._previous).keys() <= {name}:
            return False
        if self._begins_like_tasks(name, text):
            return False
        if is_usual:
            return is_apart and is_at_end and not self._gaps
        return (
            is_apart
            or breaks_numbers
            or (row.font is not None and row.font not in self._fonts)
            or self._lacks_required_cell(name, is_at_end=is_at_end)
        )

    def _is_fine_print(self, font: FontStyle | None) -> bool:
        if font is None or self._count < MIN_ROWS_FOR_RULE:
            return False
        return all(font.size < f.size or font.is_italic > f.is_italic for f in self._fonts)

    def _begins_like_tasks(self, name: str, text: str) -> bool:
        """Return whether a text has the first word of the first and the last task, like "Write"."""
        texts = (text, self._first.get(name, ""), self._previous.get(name, ""))
        words = {one.partition(" ")[0] for one in texts}
        return len(words) == 1 and words.isdisjoint({"The", "A", "An", "This", "All", "In"})

    def _lacks_required_cell(self, name: str, *, is_at_end: bool) -> bool:
        """Return whether a lone text leaves a column empty that no task can do without."""
        lacking = {other.lower() for other in self._previous.keys() - self._optional - {name}}
        if not lacking:
            return False
        if name.lower() not in PROMPT_FIELDS and lacking & PROMPT_FIELDS:
            return True
        if not is_at_end or self._count < 2:
            return False
        is_needed = bool(lacking & ID_FIELDS) or any(map(_ANSWER_NAME.search, lacking))
        return is_needed or self._count >= MIN_ROWS_FOR_RULE


def _filled(fields: Mapping[str, str]) -> dict[str, str]:
    return {name: text for name, cell in fields.items() if (text := cell.strip(BLANK))}
