"""Find the header and the delimiter of a CSV or TSV file.

Both follow from the header and the lines above it, so appended rows cannot change them.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any

from attrs import frozen

from quiesce.batch.task_files.task import ReadError, excerpt

DELIMITERS = "\t,;"
# Decoded text never contains this surrogate, so with it as the delimiter a line is one cell.
NO_DELIMITER = "\udfff"
MAX_TITLE_LINES = 20
_COMMON_NAMES = frozenset(
    [
        "id",
        "task",
        "task_id",
        "instance_id",
        "prompt",
        "question",
        "problem",
        "problem_statement",
        "instruction",
        "input",
        "text",
        "query",
        "messages",
        "answer",
    ]
)
_SEPARATOR_LINE = re.compile(r'"?sep=(.)"?[,;\t]*[\r\n]*', re.IGNORECASE)
_QUOTED_CELL = re.compile(r'(?:^|(?<=[,;\t])) *"(?:[^"]|"")*(?:"|$)')
_QUOTED_ROW = re.compile(r'"[\w"]+([,;\t][\w"]+)+"[,;\s]*')
_SINGLE_NAME = re.compile(r"[^\W\d][\w.-]{0,39}")
_NUMBER = re.compile(r"[-+]?\d[\d.,:/-]*")
_SENTENCE = re.compile(r"^# |[?!。？]$|\s\S+[.:]$|(\S+\s+){6}")  # noqa: RUF001


@frozen
class TableOptions:
    """The flags that describe a table. See `TaskFile` for their meaning."""

    delimiter: str | None
    header_line: int | None
    columns: Sequence[str] | None
    quotes: bool
    named_tsv: bool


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
            dialect = _dialect_for_columns(line, number, delimiter, options)
            return Header([*options.columns], number, number - 1, dialect, False), chain(
                [line], lines
            )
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
        raise ReadError(f"The file ends at line {number}. Correct --header-line.")
    raise ReadError("The file has no tasks. Check that it was saved completely.")


def has_common_name(cells: Iterable[str]) -> bool:
    """Return whether any cell is a typical column name, such as "id" or "prompt"."""
    return any(cell.strip().lower() in _COMMON_NAMES for cell in cells)


def looks_like_names(cells: Iterable[str]) -> bool:
    """Return whether there are several cells and each could be the name of a column."""
    names = [cell.strip() for cell in cells if cell.strip()]
    return len(names) > 1 and not any(
        len(name) > 80 or _NUMBER.fullmatch(name) or _SENTENCE.search(name) for name in names
    )


def _is_header(names: list[str], *, below_title: bool) -> bool:
    """Guess whether these cells are column names. The test is stricter below a title line."""
    if below_title:
        # Lines are only dropped on good evidence, because they might be tasks.
        return looks_like_names(names) and has_common_name(names)
    filled = [name for name in names if name]
    if len(filled) == 1:
        return bool(_SINGLE_NAME.fullmatch(filled[0]))
    is_terse = all(len(name.split()) <= 3 for name in filled)
    if is_terse and has_common_name(names):
        return not any(map(_NUMBER.fullmatch, filled))
    return looks_like_names(names) and (is_terse or has_common_name(names))


def _parse_header(
    line: str, lines: Iterator[str], number: int, delimiter: str | None, options: TableOptions
) -> Header:
    """Parse line `number` as the header, reading more `lines` while a quote is open."""
    record = [line]
    # A quoted name may span lines, and the first delimiter may come after it.
    while options.quotes and _ends_inside_quotes(record) and len(record) < MAX_TITLE_LINES:
        if not (following := list(islice(lines, 1))):
            break
        record += following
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


def _ends_inside_quotes(record: list[str]) -> bool:
    return any(cell.count('"') % 2 for cell in _QUOTED_CELL.findall("".join(record)))


def _split_spaced(record: list[str], delimiter: str) -> list[str]:
    """Split the header into cells that keep their leading spaces."""
    return re.sub(r'"[^"]*"', "_", "".join(record)).rstrip(f"\r\n {delimiter}").split(delimiter)


def _choose_delimiter(unquoted: str, number: int, named_tsv: bool) -> str:
    """Return the delimiter found in a line, or NO_DELIMITER. Raises ReadError if ambiguous."""
    found = [delimiter for delimiter in DELIMITERS if delimiter in unquoted]
    if named_tsv and "\t" in found:
        return "\t"
    if len(found) > 1:
        flags = " or ".join(f"--delimiter {'tab' if one == chr(9) else repr(one)}" for one in found)
        raise ReadError(f"The line has more than one possible separator. Pass {flags}.", number)
    return found[0] if found else NO_DELIMITER


def _dialect_for_columns(
    line: str, number: int, delimiter: str | None, options: TableOptions
) -> dict[str, Any]:
    """Return the `csv.reader` options for a file without a header, given its first line."""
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
