"""Read tasks from an .xlsx workbook. Importing this module needs the `excel` extra.

A sheet's layout is read like the CSV file with the same cells, so both follow the same rules.
"""

from __future__ import annotations

import csv
import io
import re
import warnings
import zlib
from collections.abc import Collection, Iterator
from datetime import date, datetime, time, timedelta
from pathlib import Path
from typing import Any, NamedTuple
from zipfile import BadZipFile, ZipFile

from attrs import evolve
from openpyxl import load_workbook
from openpyxl.utils import get_column_letter
from openpyxl.utils.escape import unescape

from quiesce.run.task_files.csv_reader import (
    COMMON_NAMES,
    Header,
    TableOptions,
    TaskTable,
    read_header,
    tasks_of,
)
from quiesce.run.task_files.excel_parts import SheetLayout, WorkbookParts
from quiesce.run.task_files.notes import BLANK, FontStyle, TableRow
from quiesce.run.task_files.shards import listing
from quiesce.run.task_files.task import EmptyFile, ReadError, Task

_READ_ME = re.compile(r"(?i)[\W\d_]*read[\W_]*me\b.*")
_NOTES = re.compile(r"(?i)[\W\d_]*(about|change ?log|data dictionary|licen[cs]e|notes?)[\W_]*")
_AGGREGATE = re.compile(r"(SUM|SUBTOTAL|AVERAGE)\(")
_FUNCTION = re.compile(r"\w+\(")
_PLACEHOLDERS = ("", "0", "00:00:00", "PT0S")  # A cell's format may turn 0 into a time.
# XML parsers raise subclasses of SyntaxError.
_DAMAGE = (BadZipFile, zlib.error, EOFError, OSError, LookupError, SyntaxError, ValueError)

# They are about styles and extensions, which would be lost only if the workbook were saved.
warnings.filterwarnings("ignore", category=UserWarning, module="openpyxl")


def read_excel(
    path: Path, sheet_name: str | None, options: TableOptions, typed: Collection[str]
) -> Iterator[Task]:
    """Yield one task for each row of a sheet that is not blank. A cell keeps its type."""
    try:
        with path.open("rb") as file:  # With a path, openpyxl would go by the extension.
            parts = WorkbookParts(ZipFile(file))
            workbook = load_workbook(file, read_only=True, data_only=True, keep_links=False)
            sheet = _choose_sheet(workbook, parts, sheet_name)
            header, _ = read_header(sheet.lines(), evolve(options, delimiter=",", quotes=True))
            for task in tasks_of(sheet.rows(header, TaskTable(header, typed)), options):
                yield _with_values(task, typed)
    except _DAMAGE as error:
        raise ReadError(
            f"The file is not a valid Excel workbook ({error}). Save it again as .xlsx. If it is "
            "another ZIP archive, unpack it."
        ) from error


class _CellText(str):
    """The text of a cell that holds something else, or nothing. The layout goes by the texts."""

    value: Any


def _with_values(task: Task, typed: Collection[str]) -> Task:
    """Give each field its cell's value, unless --column-type is to convert its text."""
    texts = {
        name: str(text)
        for name, text in task.fields.items()
        if isinstance(text, _CellText) and name not in typed
    }
    fields = {
        name: text.value if name in texts else str(text) for name, text in task.fields.items()
    }
    return evolve(task, fields=fields, texts=texts)


def _cell_text(value: Any) -> str:
    if isinstance(value, str):
        return _text_of(value)
    text = _CellText(_text_of(value))
    text.value = value
    return text


def _choose_sheet(workbook: Any, parts: WorkbookParts, name: str | None) -> _Sheet:
    """Return the named sheet, or else the first visible one if the others are named as notes."""
    filled = []
    for sheet in workbook:
        sheet.reset_dimensions()  # The stated size may be wrong, and rows would be padded to it.
        has_values = any(_has_text(value) for row in sheet.values for value in row)
        if has_values or parts.layout(sheet.title).formulas:  # which may have no results
            filled.append(sheet.title)
    if not filled:
        raise EmptyFile
    if name is None:
        visible = [title for title in filled if workbook[title].sheet_state == "visible"]
        if len(visible) > 1:
            visible = [title for title in visible if not _READ_ME.fullmatch(title)]
        tables = [title for title in visible if not _NOTES.fullmatch(title)]
        if len(visible) == 1 or (tables and tables == visible[:1]):
            name = visible[0]
    if name is None or name not in filled:
        raise ReadError(f"The sheets with data are {listing(filled)}. Choose one with --sheet.")
    return _Sheet(workbook[name], parts.layout(name), is_calculated=parts.is_calculated)


class _Cell(NamedTuple):
    """A cell that has a value or a formula. `source` is openpyxl's cell."""

    row: int
    column: int
    value: Any
    formula: str | None
    source: Any

    @property
    def name(self) -> str:
        return f"{get_column_letter(self.column)}{self.row}"

    @property
    def is_filled(self) -> bool:
        return self.formula is not None or _has_text(self.value)

    @property
    def font(self) -> FontStyle | None:
        try:
            font = self.source.font
        except IndexError:  # Some writers refer to styles that they do not define.
            return None
        return FontStyle(font.sz or 11, bool(font.b), bool(font.i))


class _Placeholders:
    """Finds the formulas without a result, in a workbook that was never calculated.

    XlsxWriter stores 0 unless it is given the result. So a 0 is a result only if a formula of the
    same kind has another one.
    """

    def __init__(self, arrays: list[Any]) -> None:
        self._arrays = arrays
        self._kinds_with_results: set[object] = set()

    def add(self, cell: _Cell) -> None:
        """Note a cell. All must be added before `has` is called."""
        if (kind := self._kind_of(cell)) and _text_of(cell.value) not in _PLACEHOLDERS:
            self._kinds_with_results.add(kind)

    def has(self, cell: _Cell) -> bool:
        kind = self._kind_of(cell)
        return kind is not None and kind not in self._kinds_with_results

    def _kind_of(self, cell: _Cell) -> object:
        """Return a formula's column and functions, or the range of the array that fills a cell."""
        if cell.formula is not None:
            return cell.column, frozenset(_FUNCTION.findall(cell.formula))
        return next((area.coord for area in self._arrays if cell.name in area), None)


class _Sheet:
    """The rows of a sheet as text. A first pass finds its width, and its formulas' results."""

    def __init__(self, sheet: Any, layout: SheetLayout, *, is_calculated: bool) -> None:
        self._sheet = sheet
        self._layout = layout
        self._placeholders = None if is_calculated else _Placeholders(layout.arrays)
        self._width = 0
        for _, cells in self._filled_rows():
            for cell in (cell for cell in cells if cell.is_filled):
                self._width = max(self._width, cell.column)
                if self._placeholders:
                    self._placeholders.add(cell)

    def _filled_rows(self) -> Iterator[tuple[int, list[_Cell]]]:
        """Yield the number and the cells of each row that is not blank."""
        for number, row in enumerate(self._sheet.iter_rows(), 1):
            cells = []
            for column, source in enumerate(row, 1):
                formula = self._layout.formulas.get((number, column))
                if source.value is not None or formula is not None:
                    value = self._layout.texts.get((number, column), source.value)
                    cells.append(_Cell(number, column, value, formula, source))
            if cells and any(cell.is_filled for cell in cells):
                yield number, cells

    def lines(self) -> Iterator[str]:
        """Yield each row as a record of CSV."""
        previous = 0
        for number, cells in self._filled_rows():
            yield from "\n" * (number - previous - 1)
            record = io.StringIO()
            csv.writer(record, quoting=csv.QUOTE_ALL).writerow(self._texts(cells))
            yield record.getvalue()
            previous = number

    def rows(self, header: Header, table: TaskTable) -> Iterator[TableRow]:
        """Yield the rows below the header. A merged cell gives its text to all that it covers."""
        merged: list[tuple[Any, str]] = []
        end = header.last_line  # of the row above, with its merged cells
        for number, cells in self._filled_rows():
            if number < header.line:
                continue
            for cell in cells:
                self._check_value(cell)
            row = self._texts(cells)
            merged = [(area, text) for area, text in merged if area.max_row >= number]
            for area in self._layout.merged.get(number, ()):
                if area.min_col <= len(row) and (text := row[area.min_col - 1]):
                    merged.append((area, text))
            if number <= header.last_line or not "".join(row).strip(BLANK):
                continue
            fields = table.fields(row, number)
            shared = _merged_fields(merged, header, number)
            spans = [
                any(header.names[area.min_col : area.max_col])
                for area, _ in merged
                if area.min_row == number
            ]
            is_across = len(merged) == 1 and any(spans) and sum(map(bool, fields.values())) == 1
            is_note = is_across or any(map(_sums_rows_above, cells))
            yield TableRow(
                Task(f"row {number}", fields | shared, shared.keys()),
                number,
                is_apart=number > end + 1 or any(map(_is_aggregate, cells)),
                is_note=is_note or self._is_declared_note(header, number, fields | shared),
                font=next(cell for cell in cells if cell.is_filled).font,
            )
            end = max([number, *(area.max_row for area, _ in merged)])

    def _is_declared_note(self, header: Header, number: int, fields: dict[str, str]) -> bool | None:
        """Return whether the header's declared table rules a row out, or None if it cannot tell."""
        for area, last_row in self._layout.tables:
            if area.min_row == header.line:
                if number <= area.max_row:
                    return number > last_row
                # A program may append tasks without extending the table.
                if number == area.max_row + 1 and sum(map(bool, fields.values())) == 1:
                    return True
        return None

    def _texts(self, cells: list[_Cell]) -> list[str]:
        row = [_cell_text(None)] * self._width
        for cell in cells:
            if cell.column <= self._width:
                row[cell.column - 1] = _cell_text(cell.value)
        return row

    def _check_value(self, cell: _Cell) -> None:
        """Raise ReadError if a cell has an error, or a placeholder for a formula's result."""
        if cell.source.data_type == "e":
            raise ReadError(f"Cell {cell.name} has the error {cell.value}. Correct or clear it.")
        is_empty = cell.value is None and cell.source.data_type == "n"
        if is_empty or (self._placeholders and self._placeholders.has(cell)):
            raise ReadError(
                f"The formula in cell {cell.name} was never calculated. Open the workbook in a "
                "spreadsheet program, recalculate it (Ctrl+Shift+F9 in LibreOffice), and save it."
            )


def _merged_fields(merged: list[tuple[Any, str]], header: Header, number: int) -> dict[str, str]:
    """Return the fields of a row that take their text from the first cell of a merged range."""
    fields = {}
    for area, text in merged:
        if area.min_row <= header.last_line:
            raise ReadError(
                f"The merged cells {area.coord} make this row a part of the header. Pass "
                f"--header-line {area.max_row} --columns NAME,NAME.",
                number,
            )
        start = area.min_col if area.min_row == number else area.min_col - 1
        # A prompt or an answer is widened only to fit. It is not its neighbour's value too.
        is_widened = "".join(header.names[area.min_col - 1 : area.min_col]).lower() in COMMON_NAMES
        end = area.min_col if is_widened else area.max_col
        fields.update(dict.fromkeys(filter(None, header.names[start:end]), text))
    return fields


def _has_text(value: Any) -> bool:
    return bool(_text_of(value).strip(BLANK)) if isinstance(value, str) else value is not None


def _is_aggregate(cell: _Cell) -> bool:
    return bool(cell.formula and _AGGREGATE.match(cell.formula))


def _sums_rows_above(cell: _Cell) -> bool:
    if not cell.formula or not _is_aggregate(cell):
        return False
    column = get_column_letter(cell.column)
    cells_above = rf"[(,]{column}\d+:{column}{cell.row - 1}\)"
    return bool(re.search(cells_above, cell.formula.replace("$", "")))


def _text_of(value: Any) -> str:
    """Return a cell's value as text, whatever the number format in which Excel shows it."""
    match value:
        case None:
            return ""
        case bool():
            return str(value).upper()
        case float():
            return f"{value:.15g}"  # the digits that Excel shows, so that 0.1 + 0.2 is 0.3
        case datetime():
            return value.isoformat().removesuffix("T00:00:00")
        case date() | time():
            return value.isoformat()
        case timedelta():
            return f"PT{value.total_seconds():.15g}S"
    return str(unescape(str(value)))
