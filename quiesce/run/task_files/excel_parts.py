"""Reads the facts of a workbook that openpyxl's public stream of cells leaves out.

It goes by the file format, Office Open XML, and so needs none of openpyxl's internals.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator
from typing import Any
from xml.etree.ElementTree import Element, fromstring, iterparse
from zipfile import ZipFile

from attrs import define, field
from openpyxl.utils import coordinate_to_tuple
from openpyxl.worksheet.cell_range import CellRange

from quiesce.run.task_files.task import MAX_RECORD_SIZE, OversizedRecord

_BLOCK_BYTES = 1 << 16
_MAIN = "{http://schemas.openxmlformats.org/spreadsheetml/2006/main}"
_RELATION_ID = "{http://schemas.openxmlformats.org/officeDocument/2006/relationships}id"


@define
class SheetLayout:
    """What a sheet has besides its values. The position of a cell is its row and its column.

    Attributes:
        merged: The merged ranges, by their first row.
        tables: The range of each declared table, and its last row above any totals.
        formulas: The text of each formula. It is empty in a cell that shares another's formula.
        arrays: The ranges that array formulas fill.
        texts: The texts that openpyxl alters, as they are stored.
    """

    merged: dict[int, list[Any]] = field(factory=dict)
    tables: list[tuple[Any, int]] = field(factory=list)
    formulas: dict[tuple[int, int], str] = field(factory=dict)
    arrays: list[Any] = field(factory=list)
    texts: dict[tuple[int, int], str] = field(factory=dict)


class WorkbookParts:
    """The XML files in a workbook's archive. Raises OversizedRecord for a huge row or text.

    Attributes:
        is_calculated: False if its writer has left the formulas to the program that opens it.
    """

    def __init__(self, archive: ZipFile) -> None:
        self._archive = archive
        for part in archive.infolist():
            if part.file_size > MAX_RECORD_SIZE and re.search("sheets/|Strings", part.filename):
                self._check_record_sizes(part.filename)
        [self._path] = self._related("", "officeDocument").values()
        self._root = fromstring(archive.read(self._path))
        # openpyxl's own `fullCalcOnLoad` is true even if the file does not have it.
        self.is_calculated = not any(
            flags.get("fullCalcOnLoad") in ("1", "true")
            or (flags.get("calcMode") == "manual" and flags.get("calcOnSave") in ("0", "false"))
            for flags in self._root.findall("{*}calcPr")
        )

    def layout(self, sheet_name: str) -> SheetLayout:
        sheets = {sheet.get("name"): sheet for sheet in self._root.findall("{*}sheets/{*}sheet")}
        path = self._related(self._path, "worksheet")[sheets[sheet_name].attrib[_RELATION_ID]]
        layout = SheetLayout()
        for table_path in self._related(path, "table").values():
            table = fromstring(self._archive.read(table_path))
            area = CellRange(table.get("ref"))
            layout.tables.append((area, area.max_row - int(table.get("totalsRowCount", 0))))
        escaped = self._escaped_texts()
        number = 0
        for element in self._elements(path, "row", "mergeCell"):
            if element.tag == f"{_MAIN}mergeCell":
                area = CellRange(element.get("ref"))
                layout.merged.setdefault(area.min_row, []).append(area)
                continue
            number = int(float(element.get("r", number + 1)))
            if escaped or any(True for _ in element.iter(f"{_MAIN}f")):
                _add_row(layout, element, number, escaped)
        return layout

    def _escaped_texts(self) -> dict[str, str]:
        """Return, by number, the shared texts from which openpyxl deletes "x005F_".

        That escape tells a literal text such as _x0041_ from the character that it would stand for.
        """
        texts = (
            "".join(node.text or "" for node in item.findall("{*}t") + item.findall("{*}r/{*}t"))
            for path in self._related(self._path, "sharedStrings").values()
            for item in self._elements(path, "si")
        )
        return {str(number): text for number, text in enumerate(texts) if "x005F_" in text}

    def _related(self, path: str, kind: str) -> dict[str, str]:
        """Return, by id, the paths of the parts of one kind that the part at `path` refers to."""
        folder, name = posixpath.split(path)
        relations = posixpath.join(folder, "_rels", f"{name}.rels")
        present = self._archive.namelist()
        targets = {
            one.attrib["Id"]: posixpath.normpath(posixpath.join("/", folder, one.attrib["Target"]))
            for one in (fromstring(self._archive.read(relations)) if relations in present else ())
            if one.attrib["Type"].endswith(f"/{kind}")
        }
        return {key: target[1:] for key, target in targets.items() if target[1:] in present}

    def _elements(self, path: str, *names: str) -> Iterator[Element]:
        """Yield the elements with these names, and free each one afterwards."""
        tags = {_MAIN + name for name in names}
        with self._archive.open(path) as source:
            for _, element in iterparse(source):
                if element.tag in tags:
                    yield element
                    element.clear()

    def _check_record_sizes(self, path: str) -> None:
        """Refuse an oversized row or text before the XML parser holds it in memory."""
        size = 0
        with self._archive.open(path) as source:
            while block := source.read(_BLOCK_BYTES):
                size = 0 if re.search(rb"</(\w+:)?(row|si)>|<row ", block) else size + len(block)
                if size > MAX_RECORD_SIZE:
                    raise OversizedRecord(path)


def _add_row(layout: SheetLayout, row: Element, number: int, escaped: dict[str, str]) -> None:
    column = 0
    for cell in row:
        column = coordinate_to_tuple(name)[1] if (name := cell.get("r")) else column + 1
        if (formula := cell.find(f"{_MAIN}f")) is not None:
            layout.formulas[number, column] = formula.text or ""
            if formula.get("t") == "array" and ":" in formula.attrib["ref"]:
                layout.arrays.append(CellRange(formula.get("ref")))
        if cell.get("t") == "s" and (text := escaped.get(cell.findtext(f"{_MAIN}v", ""))):
            layout.texts[number, column] = text
