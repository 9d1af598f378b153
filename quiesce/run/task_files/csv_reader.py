"""Read tasks from CSV and TSV.

The header and the delimiter follow from the header line and the lines above it, so appended rows
cannot change them.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any

from attrs import frozen

from quiesce.run.task_files.column_types import check_columns_exist
from quiesce.run.task_files.notes import BLANK, TableRow, refuse_notes
from quiesce.run.task_files.task import (
    ID_FIELDS,
    PROMPT_FIELDS,
    EmptyFile,
    ReadError,
    Task,
    excerpt,
)

DELIMITERS = "\t,;"
# Decoded text never contains this surrogate, so with it as the delimiter a line is one cell.
NO_DELIMITER = "\udfff"
MAX_TITLE_LINES = 20
MAX_RECORD_LINES = 200  # that are searched for the first delimiter
COMMON_NAMES = ID_FIELDS | PROMPT_FIELDS | {"answer"}
_SEPARATOR_LINE = re.compile(r'"?sep=(.)"?[,;\t]*[\r\n]*', re.IGNORECASE)
_QUOTED_CELL = re.compile(r'(?:^|(?<=[,;\t])) *"(?:[^"]|"")*(?:"|$)')
_QUOTED_ROW = re.compile(r'"[\w"]+([,;\t][\w"]+)+"[,;\s]*')
_SINGLE_NAME = re.compile(r"[^\W\d][\w.-]{0,39}")
_NUMBER = re.compile(r"[-+]?\d[\d.,:/-]*")
_SENTENCE = re.compile(r"^# |[?!。？]$|\s\S+[.:]$|(\S+\s+){6}")  # noqa: RUF001

# This also bounds the memory that an unclosed quote can take.
MAX_CELL_LENGTH = 1 << 26
_TOTAL_LABELS = frozenset({"Total", "TOTAL", "Total:", "Totals", "Grand Total", "Sum", "SUM"})
_UNIT_OR_RULE = re.compile(r"\s*(:?-*:?|[(\[][^\d\s\"',()\[\]]{1,8}[)\]])\s*")
_NUMBER_OR_EMPTY = re.compile(r"[-+\d.,%\s]*")


@frozen
class TableOptions:
    """The flags that describe a table. See `TaskFile` for their meaning."""

    delimiter: str | None
    header_line: int | None
    columns: Sequence[str] | None
    quotes: bool
    notes_are_tasks: bool
    named_tsv: bool = False


@frozen
class Header:
    """The names of the columns, and how to split the rows.

    Attributes:
        names: One name for each cell of the header. A column without a name has "".
        line: The first line of the header.
        last_line: The line after which the rows start.
        dialect: Arguments for `csv.reader`.
        is_guessed: Whether no flag confirmed that this line is the header.
    """

    names: list[str]
    line: int
    last_line: int
    dialect: dict[str, Any]
    is_guessed: bool


def read_header(lines: Iterator[str], options: TableOptions) -> tuple[Header, Iterator[str]]:
    """Return the header and the lines below it."""
    delimiter = options.delimiter
    title: tuple[int, str] | None = None
    number = 0
    for raw in lines:
        number += 1
        line = raw.lstrip("\ufeff")
        if title is None and (declared := _SEPARATOR_LINE.fullmatch(line)):
            delimiter = delimiter or declared[1]
            continue
        if number < (options.header_line or 0):
            continue
        if not line.strip(f' \r\n"{DELIMITERS}') and number != options.header_line:
            continue
        if options.columns and options.header_line is None:
            record = _read_record(line, lines, options)
            dialect = _dialect_for_columns("".join(record), number, delimiter, options)
            header = Header([*options.columns], number, number - 1, dialect, False)
            return header, chain(record, lines)
        header = _parse_header(line, lines, number, delimiter, options)
        if not header.is_guessed or _is_header(header.names, below_title=title is not None):
            _check_names(header)
            return header, lines
        title = title or (number, line)
        if sum(map(bool, header.names)) > 1 or number > MAX_TITLE_LINES:
            break
        number = header.last_line
    if title:
        raise _make_unclear_header_error(*title)
    if options.header_line:
        raise ReadError(
            f"The file ends at line {number}, before the header. Correct --header-line."
        )
    raise EmptyFile


def _has_common_name(cells: Iterable[str]) -> bool:
    """Return whether any cell is a typical column name, such as "id" or "prompt"."""
    return any(cell.strip().lower() in COMMON_NAMES for cell in cells)


def _looks_like_names(cells: Iterable[str]) -> bool:
    """Return whether there are several cells and each could be the name of a column."""
    names = [cell.strip() for cell in cells if cell.strip()]
    return len(names) > 1 and not any(
        len(name) > 80 or _NUMBER.fullmatch(name) or _SENTENCE.search(name) for name in names
    )


def _is_header(names: list[str], *, below_title: bool) -> bool:
    """Guess whether these cells are column names. The test is stricter below a title line."""
    if below_title:
        # Lines are only dropped on good evidence, because they might be tasks.
        return _looks_like_names(names) and _has_common_name(names)
    filled = [name for name in names if name]
    if len(filled) == 1:
        return bool(_SINGLE_NAME.fullmatch(filled[0]))
    is_terse = all(len(name.split()) <= 3 for name in filled)
    if is_terse and _has_common_name(names):
        return not any(map(_NUMBER.fullmatch, filled))
    return _looks_like_names(names) and (is_terse or _has_common_name(names))


def _parse_header(
    line: str, lines: Iterator[str], number: int, delimiter: str | None, options: TableOptions
) -> Header:
    """Parse line `number` as the header, reading more `lines` while a quote is open."""
    record = _read_record(line, lines, options)
    unquoted = _QUOTED_CELL.sub("_", "".join(record)) if options.quotes else line
    delimiter = delimiter or _choose_delimiter(unquoted, number, options.named_tsv)
    dialect = _dialect(delimiter, options.quotes)
    dialect["skipinitialspace"] = bool(
        delimiter in ",;"
        and delimiter in "".join(record)
        and all(cell.startswith(" ") for cell in _split_spaced(record, delimiter)[1:])
    )
    try:
        names = [name.strip() for name in next(csv.reader(record, **dialect))]
    except csv.Error:
        raise ReadError(
            "The header has a misplaced or unclosed quote. Correct it, name the separator with "
            "--delimiter, or pass --no-quotes if quotes are ordinary text in this file.",
            number,
        ) from None
    if options.columns:
        names = [*options.columns]
    return Header(names, number, number + len(record) - 1, dialect, options.header_line is None)


def _read_record(line: str, lines: Iterator[str], options: TableOptions) -> list[str]:
    """Return `line` with the further `lines` that its quoted cells span."""
    record = [line]
    while options.quotes and _ends_inside_quotes(record) and len(record) < MAX_RECORD_LINES:
        if not (following := list(islice(lines, 1))):
            break
        record += following
    return record


def _ends_inside_quotes(record: list[str]) -> bool:
    """Return whether these lines of a CSV record end in a quoted cell that is still open."""
    return any(cell.count('"') % 2 for cell in _QUOTED_CELL.findall("".join(record)))


def _split_spaced(record: list[str], delimiter: str) -> list[str]:
    """Split the header into cells that keep their leading spaces."""
    return re.sub(r'"[^"]*"', "_", "".join(record)).rstrip(f"\r\n {delimiter}").split(delimiter)


def _choose_delimiter(unquoted: str, number: int, named_tsv: bool) -> str:
    """Return the delimiter found in a line, or NO_DELIMITER. Raises ReadError if ambiguous.

    `unquoted` is line `number` without its quoted cells. A tab wins in a TSV file (`named_tsv`).
    """
    found = [delimiter for delimiter in DELIMITERS if delimiter in unquoted]
    if named_tsv and "\t" in found:
        return "\t"
    if len(found) > 1:
        flags = " or ".join(
            f"--delimiter {'tab' if char == chr(9) else repr(char)}" for char in found
        )
        raise ReadError(f"The line has more than one possible separator. Pass {flags}.", number)
    return found[0] if found else NO_DELIMITER


def _dialect_for_columns(
    line: str, number: int, delimiter: str | None, options: TableOptions
) -> dict[str, Any]:
    """Return the `csv.reader` options for a file without a header, given its first row."""
    if delimiter is None and len(options.columns or ()) > 1:
        delimiter = _choose_delimiter(_QUOTED_CELL.sub("_", line), number, options.named_tsv)
        if delimiter == NO_DELIMITER:
            raise ReadError("Cannot tell what separates the columns. Pass --delimiter.", number)
    return _dialect(delimiter or NO_DELIMITER, options.quotes)


def _dialect(delimiter: str, quotes: bool) -> dict[str, Any]:
    """Return the keyword arguments for `csv.reader`."""
    quoting = csv.QUOTE_MINIMAL if quotes else csv.QUOTE_NONE
    return {"delimiter": delimiter, "quoting": quoting, "strict": True}


def _check_names(header: Header) -> None:
    """Raise ReadError if the header has no column names, or has one twice."""
    counts = Counter(filter(None, header.names))
    if not counts:
        raise ReadError("The line has no column names. Correct --header-line.", header.line)
    [(name, count)] = counts.most_common(1)
    if count > 1:
        raise ReadError(
            f"The column name {excerpt(name)} appears {count} times. Rename the columns in the "
            f"file, or with --header-line {header.line} --columns NAME,NAME. If the names are on "
            "another line, pass --header-line with its number.",
            header.line,
        )


def _make_unclear_header_error(number: int, line: str) -> ReadError:
    """Return the error, with advice, for a line that does not look like column names."""
    if _QUOTED_ROW.fullmatch(line):
        return ReadError(
            "The whole line is one quoted cell, as when a spreadsheet opens a file with the wrong "
            "separator and saves it. Import the original file again. "
            f"If this is the name of the only column, pass --header-line {number}.",
            number,
        )
    return ReadError(
        f"{excerpt(line)} does not look like column names. Pass --header-line with the number of "
        f"the line that has the names (--header-line {number} for this one), or --columns "
        "NAME,NAME if the file has no header. A separator other than a comma, semicolon or tab "
        "needs --delimiter.",
        number,
    )


def read_table(
    lines: Iterator[str], options: TableOptions, typed: Collection[str]
) -> Iterator[Task]:
    """Yield one task for each row that is not blank. All its values are text.

    `typed` names the columns given to --column-type, which must exist.
    """
    # The csv module has only one limit for the whole process, so it is never lowered.
    csv.field_size_limit(max(csv.field_size_limit(), MAX_CELL_LENGTH))
    header, lines = read_header(lines, options)
    yield from tasks_of(_rows(lines, header, TaskTable(header, typed)), options)


def tasks_of(rows: Iterator[TableRow], options: TableOptions) -> Iterator[Task]:
    return (row.task for row in rows) if options.notes_are_tasks else refuse_notes(rows)


def _rows(lines: Iterator[str], header: Header, table: TaskTable) -> Iterator[TableRow]:
    names = header.names[: table.width]
    # Only rows that fail the quick test below go through the thorough checks.
    plain_width = -1 if "" in names else len(names)
    suspicious = {"", "\x1a", names[0], f"\ufeff{names[0]}", f'\ufeff"{names[0]}"', *_TOTAL_LABELS}
    first_plain_line = header.last_line + MAX_TITLE_LINES
    is_tsv = header.dialect["delimiter"] == "\t"
    rows = (_TsvReader if is_tsv else csv.reader)(lines, **header.dialect)
    line = offset = header.last_line + 1
    is_apart = False
    try:
        for row in rows:
            fields = None
            if (
                len(row) == plain_width
                and line > first_plain_line
                and row[0].strip() not in suspicious
            ):
                fields = dict(zip(names, row))  # noqa: B905 - checked above
            elif "".join(row).strip(BLANK):
                fields = table.fields(row, line)
            if fields:
                yield TableRow(Task(f"line {line}", fields), line, is_apart)
            is_apart = not fields
            line = offset + rows.line_num
    except csv.Error as error:
        raise _quote_error(str(error), line, offset + rows.line_num - 1) from None


class _TsvReader:
    """A `csv.reader` that lets text follow a cell's closing quote, as pandas does.

    Many TSV files are written without any quoting, so a cell may begin with a quotation. Such a
    row must have one line, because otherwise a stray quote could swallow the rows below it.
    """

    def __init__(self, lines: Iterator[str], **dialect: Any) -> None:
        self._lenient: dict[str, Any] = dialect | {"strict": False}
        self._last_line = ""
        self._strict = csv.reader(self._remembered(lines), **dialect)

    @property
    def line_num(self) -> int:
        return self._strict.line_num

    def __iter__(self) -> Iterator[list[str]]:
        while True:
            before = self.line_num
            try:
                row = next(self._strict, None)
            except csv.Error:
                # The reader takes the second line only if a quote is still open.
                again = csv.reader([self._last_line, ""], **self._lenient)
                row = next(again)
                if self.line_num > before + 1 or again.line_num > 1:
                    raise
            if row is None:
                return
            yield row

    def _remembered(self, lines: Iterator[str]) -> Iterator[str]:
        for line in lines:
            self._last_line = line
            yield line


class TaskTable:
    """Matches the cells of a row to the header, and rejects rows that may not be tasks."""

    def __init__(self, header: Header, typed: Collection[str]) -> None:
        self._header = header
        self._named = [(index, name) for index, name in enumerate(header.names) if name]
        self._unnamed = [index for index, name in enumerate(header.names) if not name]
        self._may_be_title = header.is_guessed and not _has_common_name(header.names)
        self._first_row_width: int | None = None
        self.width = self._named[-1][0] + 1
        if "" not in header.names[: self.width]:
            check_columns_exist(typed, header.names[: self.width], header.line)

    def fields(self, row: list[str], line: int) -> dict[str, str]:
        """Return a row's cells by column name.

        Raises ReadError if the row is malformed, or looks like a header, units or totals.
        """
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
        """Raise ReadError if this row looks like column names, so the header may be misdetected."""
        if self._header.dialect["delimiter"] == NO_DELIMITER:
            cells = re.split(f"[{DELIMITERS}]", row[0])
            # Prose has a space after each comma, and a header usually has none.
            is_header = _looks_like_names(cells) and not cells[1].startswith(" ")
        else:
            cells, is_header = row, False
        if is_header or (_has_common_name(cells) and (len(cells) == 1 or _looks_like_names(cells))):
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
        if _looks_like_names(row):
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
