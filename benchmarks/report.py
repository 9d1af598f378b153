"""A run's results as JSON, and as Markdown with Mermaid plots."""

from __future__ import annotations

import json
import os
import platform
import re
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from attrs import frozen

from benchmarks.goals import GOALS, HEADLINES
from benchmarks.tables import Table

PAGE_COLUMNS = 100


def machine() -> str:
    """Includes the load, which affects every wall-clock time."""
    memory = Path("/proc/meminfo").read_text().split()[1]
    load = os.getloadavg()[0]
    return (
        f"{os.cpu_count()} cores, {int(memory) / 1e6:.0f} GB, {platform.system()} "
        f"{platform.release().split('-')[0]}, Python {platform.python_version()}; "
        f"load {load:.1f} at the end of the run"
    )


@frozen
class Report:
    """Everything that one run measured, and where."""

    machine: str
    tables: Sequence[Table]

    @classmethod
    def from_json(cls, text: str) -> Self:
        data, tables = json.loads(text), list[Table]()
        for stored in data["tables"]:
            table = Table(stored["kind"], stored["setup"])
            table.rows.extend(tuple(row[name] for name in table.columns) for row in stored["rows"])
            tables.append(table)
        return cls(data["machine"], tables)

    def to_json(self) -> str:
        """One line per row, so that two runs can be compared with diff."""
        tables = [
            {"kind": table.kind, "setup": table.setup, "rows": table.records()}
            for table in self.tables
        ]
        text = json.dumps({"machine": self.machine, "tables": tables}, indent=1)
        return re.sub(r"\{[^{}]*\}", lambda row: json.dumps(json.loads(row[0])), text) + "\n"

    def markdown(self) -> dict[str, str]:
        """The report's blocks by name. A block is empty if nothing in it was measured."""
        headlines = [
            (name, _cell(value) + figure.unit)
            for name, figure in HEADLINES
            if (value := figure.value(self.tables)) is not None
        ]
        goals = [
            (
                name,
                _cell(limit) + figure.unit,
                _cell(value) + figure.unit,
                "met" if value <= limit else "**missed**",
            )
            for name, limit, figure in GOALS
            if (value := figure.value(self.tables)) is not None
        ]
        return {
            "machine": f"Machine: {self.machine}.",
            "headlines": _grid(("Benchmark", "Measured"), headlines),
            "goals": _grid(("Goal", "At most", "Measured", "Result"), goals),
            "tables": "\n\n".join(map(_section, self.tables)),
        }


def _section(table: Table) -> str:
    title = table.layout.title.format_map(table.setup)
    note = textwrap.fill(
        table.layout.note.format_map(table.setup), PAGE_COLUMNS, break_on_hyphens=False
    )
    blocks = (f"## {title}", note, _grid(table.columns, table.rows), _plot(table))
    return "\n\n".join(filter(None, blocks))


def _grid(columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> str:
    lines = [columns, ["---"] * len(columns), *rows] if rows else []
    return "\n".join(f"| {' | '.join(map(_cell, line))} |" for line in lines)


def _cell(value: Any) -> str:
    """No measurement is good to more than three digits."""
    if not isinstance(value, float):
        return f"{value:,}" if isinstance(value, int) else str(value)
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _plot(table: Table) -> str:
    plot = table.layout.plot
    if not plot or len(table.rows) < 2:
        return ""
    labels = ", ".join(f'"{_cell(row[0])}"' for row in table.rows)
    series = [", ".join(f"{row[name]:g}" for row in table.records()) for name in plot]
    lines = [
        "```mermaid",
        "xychart-beta",
        f'    title "{", ".join(plot)}"',
        f'    x-axis "{table.columns[0]}" [{labels}]',
        f'    y-axis "{table.layout.unit}"',
        *(f"    line [{values}]" for values in series),
        "```",
    ]
    return "\n".join(lines)
