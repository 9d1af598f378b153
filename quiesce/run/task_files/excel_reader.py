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
from typing import Any
from zipfile import BadZipFile

from attrs import evolve
from openpyxl.cell.text import Text
from openpyxl.packaging.relationship import get_dependents, get_rels_path
from openpyxl.reader.excel import ExcelReader
from openpyxl.utils import get_column_letter
from openpyxl.utils.escape import unescape
from openpyxl.worksheet._reader import FORMULA_TAG, WorkSheetParser
from openpyxl.worksheet.cell_range import CellRange
from openpyxl.xml.constants import SHARED_STRINGS
from openpyxl.xml.functions import fromstring, iterparse

from quiesce.run.task_files.csv_reader import (
    COMMON_NAMES,
    Header,
    TableOptions,
    TaskTable,
    read_header,
    tasks_of,
)
from quiesce.run.task_files.notes import BLANK, FontStyle, TableRow
from quiesce.run.task_files.shards import listing
from quiesce.run.task_files.task import (
    MAX_RECORD_SIZE,
    EmptyFile,
    OversizedRecord,
    ReadError,
    Task,
)

Cell = dict[str, Any]  # as `_SheetParser.parse_cell` returns it

_BLOCK_BYTES = 1 << 16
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
            workbook = _Workbook(file)
            sheet = _Sheet(workbook, workbook.choose_sheet(sheet_name))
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


class _SheetParser(WorkSheetParser):  # type: ignore[misc]
    """Streams a sheet. openpyxl's public stream pads every row, and hides merged ranges."""

    def __init__(self, sheet: Any) -> None:
        super().__init__(
            sheet._get_source(),
            sheet._shared_strings,
            data_only=True,
            epoch=sheet.parent.epoch,
            date_formats=sheet.parent._date_formats,
            timedelta_formats=sheet.parent._timedelta_formats,
        )

    def parse_cell(self, element: Any) -> Cell:
        return {**super().parse_cell(element), "formula": element.find(FORMULA_TAG)}

    def rows(self) -> Iterator[tuple[int, list[Cell]]]:
        """Yield the number and the cells of each row that is not blank."""
        with self.source:
            yield from (row for row in self.parse() if any(map(_is_filled, row[1])))


class _Workbook(ExcelReader):  # type: ignore[misc]
    """An open workbook.

    Attributes:
        is_calculated: False if its writer has left the formulas to the program that opens it.
    """

    def __init__(self, file: Any) -> None:
        super().__init__(file, read_only=True, keep_links=False)
        for part in self.archive.infolist():
            if part.file_size > MAX_RECORD_SIZE and re.search("sheets/|Strings", part.filename):
                self._check_record_sizes(part.filename)
        self.read()
        # openpyxl's own `fullCalcOnLoad` is true even if the file does not have it.
        root = fromstring(self.archive.read(self.parser.workbook_part_name))
        self.is_calculated = not any(
            flags.get("fullCalcOnLoad") in ("1", "true")
            or (flags.get("calcMode") == "manual" and flags.get("calcOnSave") in ("0", "false"))
            for flags in root.findall("{*}calcPr")
        )

    def read_strings(self) -> None:
        """Read the texts with their escapes. openpyxl drops those of literal text like _x0041_."""
        if part := self.package.find(SHARED_STRINGS):
            with self.archive.open(part.PartName[1:]) as source:
                for _, node in iterparse(source):
                    if node.tag.endswith("}si"):
                        self.shared_strings.append(Text.from_tree(node).content)
                        node.clear()

    def choose_sheet(self, name: str | None) -> Any:
        """Return the named sheet, or else the only visible one that is not empty."""
        sheets = {sheet.title: sheet for sheet in self.wb if any(_SheetParser(sheet).rows())}
        visible = [sheet for sheet in sheets.values() if sheet.sheet_state == "visible"]
        if name in sheets:
            return sheets[name]
        if name is None and len(visible) == 1:
            return visible[0]
        if not sheets:
            raise EmptyFile
        raise ReadError(f"The sheets with data are {listing([*sheets])}. Choose one with --sheet.")

    def declared_tables(self, sheet: Any) -> Iterator[tuple[Any, int]]:
        """Yield the range of each of a sheet's tables, and its last row above any totals."""
        if (path := get_rels_path(sheet._worksheet_path)) in self.valid_files:
            relations = get_dependents(self.archive, path)
            # Before openpyxl 3.1.3, the list is an attribute.
            for relation in getattr(relations, "Relationship", relations):
                if relation.Type.endswith("/table"):
                    table = fromstring(self.archive.read(relation.target))
                    area = CellRange(table.get("ref"))
                    yield area, area.max_row - int(table.get("totalsRowCount", 0))

    def font_styles(self) -> dict[int, FontStyle]:
        """Return the font of each style, by the style's number."""
        fonts = [FontStyle(font.sz or 11, bool(font.b), bool(font.i)) for font in self.wb._fonts]
        styles = enumerate(self.wb._cell_styles)
        return {number: fonts[one.fontId] for number, one in styles if one.fontId < len(fonts)}

    def _check_record_sizes(self, part: str) -> None:
        """Refuse an oversized row or text before the XML parser holds it in memory."""
        size = 0
        with self.archive.open(part) as source:
            while block := source.read(_BLOCK_BYTES):
                size = 0 if re.search(rb"</(\w+:)?(row|si)>|<row ", block) else size + len(block)
                if size > MAX_RECORD_SIZE:
                    raise OversizedRecord(part)


class _Placeholders:
    """Finds the formulas without a result, in a workbook that was never calculated.

    XlsxWriter stores 0 unless it is given the result. So a 0 is a result only if a formula of the
    same kind has another one.
    """

    def __init__(self) -> None:
        self._arrays: list[Any] = []  # the ranges of array formulas
        self._kinds_with_results: set[object] = set()

    def add(self, cell: Cell) -> None:
        """Note a cell. All must be added before `has` is called."""
        formula = cell["formula"]
        if formula is not None and formula.get("t") == "array" and ":" in formula.get("ref"):
            self._arrays.append(CellRange(formula.get("ref")))
        if (kind := self._kind_of(cell)) and _text_of(cell["value"]) not in _PLACEHOLDERS:
            self._kinds_with_results.add(kind)

    def has(self, cell: Cell) -> bool:
        kind = self._kind_of(cell)
        return kind is not None and kind not in self._kinds_with_results

    def _kind_of(self, cell: Cell) -> object:
        """Return a formula's column and functions, or the range of the array that fills a cell."""
        if (formula := cell["formula"]) is not None:
            return cell["column"], frozenset(_FUNCTION.findall(formula.text or ""))
        return next((area.coord for area in self._arrays if _name_of(cell) in area), None)


class _Sheet:
    """The rows of a sheet as text. A first pass finds its width, formulas and merged ranges."""

    def __init__(self, workbook: _Workbook, sheet: Any) -> None:
        self._sheet = sheet
        self._tables = list(workbook.declared_tables(sheet))
        self._fonts = workbook.font_styles()
        self._placeholders = None if workbook.is_calculated else _Placeholders()
        self._width = 0
        parser = _SheetParser(sheet)
        for _, cells in parser.rows():
            for cell in filter(_is_filled, cells):
                self._width = max(self._width, cell["column"])
                if self._placeholders:
                    self._placeholders.add(cell)
        self._merged_from: dict[int, list[Any]] = {}  # by their first row
        for area in parser.merged_cells.mergeCell if parser.merged_cells else ():
            self._merged_from.setdefault(area.min_row, []).append(area)

    def lines(self) -> Iterator[str]:
        """Yield each row as a record of CSV."""
        previous = 0
        for number, cells in _SheetParser(self._sheet).rows():
            yield from "\n" * (number - previous - 1)
            record = io.StringIO()
            csv.writer(record, quoting=csv.QUOTE_ALL).writerow(self._texts(cells))
            yield record.getvalue()
            previous = number

    def rows(self, header: Header, table: TaskTable) -> Iterator[TableRow]:
        """Yield the rows below the header. A merged cell gives its text to all that it covers."""
        merged: list[tuple[Any, str]] = []
        end = header.last_line  # of the row above, with its merged cells
        for number, cells in _SheetParser(self._sheet).rows():
            if number < header.line:
                continue
            for cell in cells:
                self._check_value(cell)
            row = self._texts(cells)
            merged = [(area, text) for area, text in merged if area.max_row >= number]
            for area in self._merged_from.get(number, ()):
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
                font=self._fonts.get(next(filter(_is_filled, cells))["style_id"]),
            )
            end = max([number, *(area.max_row for area, _ in merged)])

    def _is_declared_note(self, header: Header, number: int, fields: dict[str, str]) -> bool | None:
        """Return whether the header's declared table rules a row out, or None if it cannot tell."""
        for area, last_row in self._tables:
            if area.min_row == header.line:
                if number <= area.max_row:
                    return number > last_row
                # A program may append tasks without extending the table.
                if number == area.max_row + 1 and sum(map(bool, fields.values())) == 1:
                    return True
        return None

    def _texts(self, cells: list[Cell]) -> list[str]:
        row = [_cell_text(None)] * self._width
        for cell in cells:
            if cell["column"] <= self._width:
                row[cell["column"] - 1] = _cell_text(cell["value"])
        return row

    def _check_value(self, cell: Cell) -> None:
        """Raise ReadError if a cell has an error, or a placeholder for a formula's result."""
        name = _name_of(cell)
        if cell["data_type"] == "e":
            raise ReadError(f"Cell {name} has the error {cell['value']}. Correct or clear it.")
        is_empty = cell["formula"] is not None and (cell["value"], cell["data_type"]) == (None, "n")
        if is_empty or (self._placeholders and self._placeholders.has(cell)):
            raise ReadError(
                f"The formula in cell {name} was never calculated. Open the workbook in a "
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


def _name_of(cell: Cell) -> str:
    return f"{get_column_letter(cell['column'])}{cell['row']}"


def _is_filled(cell: Cell) -> bool:
    return cell["formula"] is not None or bool(_text_of(cell["value"]).strip(BLANK))


def _is_aggregate(cell: Cell) -> bool:
    return cell["formula"] is not None and bool(_AGGREGATE.match(cell["formula"].text or ""))


def _sums_rows_above(cell: Cell) -> bool:
    if not _is_aggregate(cell):
        return False
    column = get_column_letter(cell["column"])
    cells_above = rf"[(,]{column}\d+:{column}{cell['row'] - 1}\)"
    return bool(re.search(cells_above, cell["formula"].text.replace("$", "")))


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
