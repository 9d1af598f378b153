"""Read tasks from an .xlsx workbook. Importing this module needs the `excel` extra.

A sheet is read like the CSV file with the same cells, so both follow the same rules.
"""

from __future__ import annotations

import contextlib
import csv
import io
import warnings
import zlib
from collections.abc import Collection, Iterator
from datetime import date, datetime, time, timedelta
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

import openpyxl
from attrs import evolve
from openpyxl.utils.escape import unescape

from quiesce.batch.task_files.csv_reader import TableOptions, read_table
from quiesce.batch.task_files.shards import listing
from quiesce.batch.task_files.task import ReadError, Task

# XML parsers raise subclasses of SyntaxError.
_DAMAGE = (BadZipFile, zlib.error, EOFError, OSError, LookupError, SyntaxError, ValueError)

# They are about styles and extensions, which would be lost only if the workbook were saved.
warnings.filterwarnings("ignore", category=UserWarning, module="openpyxl")


def read_excel(
    path: Path, sheet_name: str | None, options: TableOptions, typed: Collection[str]
) -> Iterator[Task]:
    """Yield one task for each row of a sheet that is not blank. All its values are text."""
    lines = _lines(path, sheet_name)
    for task in read_table(lines, evolve(options, delimiter=",", quotes=True), typed):
        yield Task(task.where.replace("line", "row"), task.fields)


def _lines(path: Path, sheet_name: str | None) -> Iterator[str]:
    """Yield each row of the sheet as a record of CSV."""
    try:
        # openpyxl gives either the formulas or their stored values, so this takes two passes.
        with _workbook(path, data_only=False) as workbook:
            sheet = _choose_sheet(workbook, sheet_name)
            width = 0
            formulas = set()
            for cell in _filled_cells(sheet):
                width = max(width, cell.column)
                if cell.data_type == "f":
                    formulas.add((cell.row, cell.column))
        with _workbook(path, data_only=True) as workbook:
            for number, row in enumerate(workbook[sheet.title].iter_rows(max_col=width), 1):
                record = io.StringIO()
                csv.writer(record, quoting=csv.QUOTE_ALL).writerow(
                    _text_of(cell, is_formula=(number, column) in formulas)
                    for column, cell in enumerate(row, 1)
                )
                yield record.getvalue()
    except _DAMAGE as error:
        raise ReadError(
            f"The file is not a valid Excel workbook ({error}). Save it again as .xlsx. If it is "
            "another ZIP archive, unpack it."
        ) from error


@contextlib.contextmanager
def _workbook(path: Path, *, data_only: bool) -> Iterator[Any]:
    with path.open("rb") as file:  # With a path, openpyxl would go by the extension.
        workbook = openpyxl.load_workbook(file, read_only=True, data_only=data_only)
        for sheet in workbook.worksheets:
            sheet.reset_dimensions()  # Some programs declare too few rows.
        yield workbook


def _filled_cells(sheet: Any) -> Iterator[Any]:
    return (cell for row in sheet.iter_rows() for cell in row if cell.value is not None)


def _choose_sheet(workbook: Any, name: str | None) -> Any:
    """Return the named sheet, or else the only visible one that is not empty."""
    sheets = {sheet.title: sheet for sheet in workbook.worksheets if any(_filled_cells(sheet))}
    visible = [sheet for sheet in sheets.values() if sheet.sheet_state == "visible"]
    if name in sheets:
        return sheets[name]
    if name is None and len(visible) == 1:
        return visible[0]
    if not sheets:
        raise ReadError("The workbook has no tasks. Check that it was saved completely.")
    raise ReadError(f"The sheets with data are {listing([*sheets])}. Choose one with --sheet.")


def _text_of(cell: Any, *, is_formula: bool) -> str:
    """Return a cell's value as text, whatever the number format in which Excel shows it."""
    value = cell.value
    if cell.data_type == "e":
        raise ReadError(f"Cell {cell.coordinate} has the error {value}. Correct or clear it.")
    if value is None and is_formula and cell.data_type == "n":
        raise ReadError(
            f"The formula in cell {cell.coordinate} was never calculated. Open the workbook in a "
            "spreadsheet program, and save it."
        )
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
