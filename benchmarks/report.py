"""A run's results as JSON, and as Markdown."""

from __future__ import annotations

import json
import os
import platform
import re
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from attrs import frozen

from benchmarks.goals import GOALS, HEADLINES
from benchmarks.tables import Table, cell
from benchmarks.targets import (
    RATIO_COLUMNS,
    SUMMARY_COLUMNS,
    TARGET_COLUMNS,
    ratios,
    summary,
    targets,
)

PAGE_COLUMNS = 100
SIZE = "{rollouts} live rollouts of {turns} turns and {tokens:,} tokens, and {waiting} finished:"


def machine() -> str:
    """Describe this machine, including its load, which affects every wall-clock time."""
    memory = Path("/proc/meminfo").read_text().split()[1]
    load = os.getloadavg()[0]
    return (
        f"{os.cpu_count()} cores, {int(memory) / 1e6:.0f} GB, {platform.system()} "
        f"{platform.release().split('-')[0]}, Python {platform.python_version()}; "
        f"load {load:.1f} at the end of the run"
    )


@frozen
class Section:
    """The tables of one benchmark, and where they were measured."""

    machine: str
    tables: Sequence[Table]

    def text(self) -> str:
        return "\n\n".join(map(_section, self.tables))


@frozen
class Report:
    """Results by the name of their section."""

    sections: Mapping[str, Section]

    @property
    def tables(self) -> list[Table]:
        """Tables of the same kind and setup are joined, such as those of the two data planes."""
        joined: dict[str, Table] = {}
        for table in (table for section in self.sections.values() for table in section.tables):
            key = f"{table.kind} {table.setup}"
            joined.setdefault(key, Table(table.kind, table.setup)).rows.extend(table.rows)
        return list(joined.values())

    @classmethod
    def from_json(cls, text: str) -> Self:
        return cls(
            {
                name: Section(stored["machine"], list(map(_table_of, stored["tables"])))
                for name, stored in json.loads(text).items()
            }
        )

    def to_json(self) -> str:
        """Return JSON with one line per row, so that two runs can be compared with diff."""
        data = {
            name: {"machine": section.machine, "tables": list(map(_stored, section.tables))}
            for name, section in self.sections.items()
        }
        text = json.dumps(data, indent=1)
        return re.sub(r"\{[^{}]*\}", lambda row: json.dumps(json.loads(row[0])), text) + "\n"

    def text(self) -> str:
        """Return what a run prints at its end, after the tables of its sections."""
        blocks = self.markdown()
        names = ("summary", "size", "targets", "ratios", "goals", "machines")
        return "\n\n".join(blocks[name] for name in names if blocks[name])

    def markdown(self) -> dict[str, str]:
        """The report's blocks by name. A block is empty if nothing in it was measured."""
        headlines = [
            (name, cell(value) + figure.unit)
            for name, figure in HEADLINES
            if (value := figure.value(self.tables)) is not None
        ]
        goals = [
            (
                name,
                cell(limit) + figure.unit,
                cell(value) + figure.unit,
                "met" if value <= limit else "**missed**",
            )
            for name, limit, figure in GOALS
            if (value := figure.value(self.tables)) is not None
        ]
        machines = [(f"`{name}`", section.machine) for name, section in self.sections.items()]
        peers = [table for table in self.tables if table.kind.startswith("peer ")]
        slow = [table for table in self.tables if table.kind.startswith("slow ")]
        return {
            "summary": grid(SUMMARY_COLUMNS, summary(self.tables)),
            "scaling": "\n\n".join(_body(one) for one in self.tables if one.kind == "scaling"),
            "slow": "\n\n".join(map(_body, slow)),
            "machine": f"Machine: {machines[0][1]}.",
            "machines": grid(("Section", "Machine"), machines),
            "size": next(
                (SIZE.format_map(t.setup) for t in self.tables if "waiting" in t.setup), ""
            ),
            "targets": grid(TARGET_COLUMNS, targets(self.tables)),
            "ratios": grid(RATIO_COLUMNS, ratios(self.tables)),
            "peers": "\n\n".join(map(_body, peers)),
            "headlines": grid(("Benchmark", "Measured"), headlines),
            "goals": grid(("Goal", "At most", "Measured", "Result"), goals),
            "tables": "\n\n".join(map(_section, self.tables)),
        }


def _stored(table: Table) -> dict[str, Any]:
    return {"kind": table.kind, "setup": table.setup, "rows": table.records()}


def _table_of(stored: Mapping[str, Any]) -> Table:
    table = Table(stored["kind"], stored["setup"])
    table.rows.extend(tuple(row[name] for name in table.columns) for row in stored["rows"])
    return table


def _section(table: Table) -> str:
    return f"## {table.layout.title.format_map(table.setup)}\n\n{_body(table)}"


def _body(table: Table) -> str:
    note = textwrap.fill(
        table.layout.note.format_map(table.setup), PAGE_COLUMNS, break_on_hyphens=False
    )
    return f"{note}\n\n{grid(table.columns, table.rows)}"


def grid(columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> str:
    lines = [columns, ["---"] * len(columns), *rows] if rows else []
    return "\n".join(f"| {' | '.join(map(cell, line))} |" for line in lines)
