"""What a run prints about its tasks before it plays them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from pathlib import Path

from quiesce.run.task_files.shards import listing
from quiesce.util.logs import counted

_MAX_COLUMNS = 40


class TaskOverview:
    """Counts tasks and their columns. One thread may add tasks while another describes them."""

    def __init__(self) -> None:
        self._layouts = Counter[tuple[str, ...]]()
        self._is_described = False

    def add(self, columns: Collection[str]) -> None:
        if not self._is_described:
            self._layouts[tuple(columns)] += 1

    def describe(self, files: Sequence[Path], *, is_complete: bool, noun: str) -> list[str]:
        """Return the lines to print, and stop counting."""
        self._is_described = True
        layouts = self._layouts.copy()
        total = layouts.total()
        columns = Counter[str]()
        for names, count in layouts.items():
            columns.update(dict.fromkeys(names, count))
        shown = [
            f"{name!r:.80}" + ("" if count == total else f" (in {count:,})")
            for name, count in columns.most_common(_MAX_COLUMNS)
        ]
        if len(columns) > _MAX_COLUMNS:
            shown.append(f"and {len(columns) - _MAX_COLUMNS:,} more")
        return [
            f"files        {listing([str(path) for path in files])}",
            f"count        {counted(total, noun)}{'' if is_complete else ' so far'}",
            f"columns      {', '.join(shown)}",
        ]
