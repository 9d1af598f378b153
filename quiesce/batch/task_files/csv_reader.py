"""Read tasks from CSV and TSV."""

from __future__ import annotations

import csv
import re
from collections.abc import Collection, Iterator
from typing import TextIO

from quiesce.batch.task_files.column_types import check_columns_exist
from quiesce.batch.task_files.csv_header import (
    DELIMITERS,
    MAX_TITLE_LINES,
    NO_DELIMITER,
    Header,
    TableOptions,
    has_common_name,
    looks_like_names,
    read_header,
)
from quiesce.batch.task_files.task import ReadError, Task, excerpt
from quiesce.batch.task_files.text import checked_lines

# This also bounds the memory that an unclosed quote can take.
MAX_CELL_LENGTH = 1 << 26
_TOTAL_LABELS = frozenset({"Total", "TOTAL", "Total:", "Totals", "Grand Total", "Sum", "SUM"})
_UNIT_OR_RULE = re.compile(r"\s*(:?-*:?|[(\[][^\d\s\"',()\[\]]{1,8}[)\]])\s*")
_NUMBER_OR_EMPTY = re.compile(r"[-+\d.,%\s]*")


def read_csv(text: TextIO, options: TableOptions, typed: Collection[str]) -> Iterator[Task]:
    """Yield one task for each row that is not blank. All its values are text."""
    # The csv module has only one limit for the whole process, so it is never lowered.
    csv.field_size_limit(max(csv.field_size_limit(), MAX_CELL_LENGTH))
    header, lines = read_header(checked_lines(text), options)
    table = _Table(header)
    names = header.names[: table.width]
    if "" not in names:
        check_columns_exist(typed, names, header.line)
    # Only rows that fail the quick test below go through the thorough checks.
    plain_width = -1 if "" in names else len(names)
    suspicious = {"", "\x1a", names[0], f"\ufeff{names[0]}", f'\ufeff"{names[0]}"', *_TOTAL_LABELS}
    first_plain_line = header.last_line + MAX_TITLE_LINES
    rows = csv.reader(lines, **header.dialect)
    line = offset = header.last_line + 1
    try:
        for row in rows:
            if (
                len(row) == plain_width
                and line > first_plain_line
                and row[0].strip() not in suspicious
            ):
                yield Task(f"line {line}", dict(zip(names, row)))  # noqa: B905 - checked above
            elif "".join(row).strip(" \t\r\n\xa0\x1a"):
                yield Task(f"line {line}", table.fields(row, line))
            line = offset + rows.line_num
    except csv.Error as error:
        raise _quote_error(str(error), line, offset + rows.line_num - 1) from None


class _Table:
    """Matches the cells of a row to the header, and rejects rows that may not be tasks."""

    def __init__(self, header: Header) -> None:
        self._header = header
        self._named = [(index, name) for index, name in enumerate(header.names) if name]
        self._unnamed = [index for index, name in enumerate(header.names) if not name]
        self._may_be_title = header.is_guessed and not has_common_name(header.names)
        self._first_row_width: int | None = None
        self.width = self._named[-1][0] + 1

    def fields(self, row: list[str], line: int) -> dict[str, str]:
        """Return a row's cells by column name. Raises ReadError if it may not be a task."""
        if self._first_row_width is None:
            self._first_row_width = len(row)
            self._check_is_not_units(row, line)
        if self._may_be_title and line <= self._header.last_line + MAX_TITLE_LINES:
            self._check_is_not_the_real_header(row, line)
        self._check_width(row, line)
        fields = {name: row[index] for index, name in self._named}
        self._check_is_a_task(fields, line)
        for index in self._unnamed:
            if index >= len(row) or not row[index].strip():
                continue
            # pandas and R write row numbers in a first column without a name.
            if index == 0 and row[0].isdigit() and "index" not in fields:
                fields = {"index": row[0], **fields}
                continue
            raise ReadError(
                f"Column {index + 1} has the value {excerpt(row[index])}, but no name on line "
                f"{self._header.line}. Give it a name.{self._header_advice(row, line)}",
                line,
            )
        return fields

    def _check_is_not_units(self, row: list[str], line: int) -> None:
        """Raise ReadError if the row has only dashes or units, like a second header line."""
        if self._header.is_guessed and all(map(_UNIT_OR_RULE.fullmatch, row)):
            raise ReadError(
                "The row has only dashes or units, like a second line of the header. Remove it. "
                f"If it is a task, pass --header-line {self._header.line}.",
                line,
            )

    def _check_is_not_the_real_header(self, row: list[str], line: int) -> None:
        """Raise ReadError if this row looks like the header, and the guessed one like a title."""
        if self._header.dialect["delimiter"] == NO_DELIMITER:
            cells = re.split(f"[{DELIMITERS}]", row[0])
            # Prose has a space after each comma, and a header usually has none.
            is_header = looks_like_names(cells) and not cells[1].startswith(" ")
        else:
            cells, is_header = row, False
        if is_header or (has_common_name(cells) and (len(cells) == 1 or looks_like_names(cells))):
            raise ReadError(
                f"The column names could be on this line or on line {self._header.line}. "
                f"Pass --header-line {line} or --header-line {self._header.line}.",
                line,
            )

    def _check_width(self, row: list[str], line: int) -> None:
        """Raise ReadError if the row has too few or too many cells."""
        header_width = len(self._header.names)
        if self.width <= len(row) <= header_width:
            return
        if len(row) < self.width:
            advice = "Add the missing cells. A cell with a line break needs double quotes."
        elif (
            len(row) == self._first_row_width
            and not "".join(row[header_width:]).strip()
            and not any(cell.startswith(" ") for cell in row[1:header_width])
        ):
            # An unquoted comma before an empty last cell also leaves an empty extra cell. It
            # shows as a leading space, or as a width that differs from that of the first row.
            return
        else:
            advice = f"A cell that contains {self._header.dialect['delimiter']!r} needs quotes."
        raise ReadError(
            f"The row has {len(row)} cell{'s' * (len(row) != 1)}, but there are {self.width} "
            f"columns. {advice}{self._header_advice(row, line)}",
            line,
        )

    def _check_is_a_task(self, fields: dict[str, str], line: int) -> None:
        """Raise ReadError if the row repeats the header or holds a spreadsheet's totals."""
        if all(cell.strip('\ufeff" ') == name for name, cell in fields.items()):
            raise ReadError(
                "The row repeats the column names, as when files are joined. Remove it. "
                f"If it is the only header, pass --header-line {line}.",
                line,
            )
        label, *others = fields.values()
        if (
            label.strip() in _TOTAL_LABELS
            and "" in others
            and any(others)
            and all(map(_NUMBER_OR_EMPTY.fullmatch, others))
        ):
            raise ReadError(
                "The row looks like the totals of a spreadsheet. Remove it. "
                "If it is a task, fill in its empty cells.",
                line,
            )

    def _header_advice(self, row: list[str], line: int) -> str:
        """Return a hint about --header-line if the header may be misdetected, or else ""."""
        if line > self._header.line + MAX_TITLE_LINES or not self._header.is_guessed:
            return ""
        if looks_like_names(row):
            return f" If this line has the column names, pass --header-line {line}."
        return f" If line {self._header.line} is not the header, pass --header-line NUMBER."


def _quote_error(cause: str, line: int, last_line: int) -> ReadError:
    """Turn the `csv` module's error message, `cause`, into a ReadError with advice."""
    if "end of data" in cause:
        problem = "A quote in this row is never closed."
    elif "field limit" in cause:
        problem = f"A quote is never closed, or a cell has over {MAX_CELL_LENGTH:,} characters."
    elif last_line > line:
        problem = f"A quote in this row is not closed, or text follows it on line {last_line}."
    else:
        problem = "Text follows the closing quote of a cell."
    return ReadError(
        f'{problem} Put the whole cell in quotes and double each quote inside it (""). '
        "If quotes are ordinary text in this file, pass --no-quotes.",
        line,
    )
