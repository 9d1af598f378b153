"""Prints the demo's lines, the live progress display on a terminal, and the --verbose tables."""

from __future__ import annotations

import re
import statistics
from collections.abc import Iterable, Mapping
from typing import Any, Self

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from quiesce.demo.audit import Figures
from quiesce.demo.progress import Progress, Rollout
from quiesce.demo.story import Story
from quiesce.fsm.ports.escaping import plain

GRID_ROWS, CELL_WIDTH, BAR_WIDTH = 12, 16, 24
STYLES = {
    "running": "cyan",
    "parked": "yellow",
    "finished": "green",
    "trained": "dim green",
    "dropped": "red",
}


class Display:
    """A context manager that prints the story or, without one, a line for every event."""

    def __init__(
        self, progress: Progress, console: Console | None = None, story: Story | None = None
    ) -> None:
        self.progress, self._story = progress, story
        self.console = console or Console()
        self._spinner = Spinner("line")
        self._live = Live(console=self.console, auto_refresh=False, transient=True)

    def __enter__(self) -> Self:
        if self.console.is_terminal and not self.console.is_dumb_terminal:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.stop()

    def show(self, events: Iterable[Mapping[str, Any]]) -> None:
        """Process a batch of events and redraw once."""
        for event in events:
            detail = self.progress.apply(event)
            self.print(self._story.tell(event) if self._story else [detail] if detail else [])
        if self._story:
            self.print(self._story.waiting(live=self._live.is_started))
        if self._live.is_started:
            frame = picture(self.progress, self._spinner, self.console.width)
            self._live.update(frame, refresh=True)

    def print(self, lines: Iterable[str]) -> None:
        """Print the lines with control characters escaped."""
        lines = [plain(line) for line in lines]
        if lines:
            self.console.print(Text("\n".join(lines)), soft_wrap=True)


def picture(progress: Progress, spinner: Spinner, width: int) -> RenderableType:
    """Render one frame, with the progress bar, the engine's state and the grid of rollouts."""
    bar = Table.grid(padding=(0, 1))
    played = ProgressBar(progress.turns or None, len(progress.played), BAR_WIDTH)
    bar.add_row(spinner, played, progress.status)
    saved = len(progress.saved)
    head = Text(
        f"engine: {progress.phase}   snapshots: {saved}   kills: {len(progress.crashes)}   "
        f"restores: {len(progress.restores_s)}   train step: {progress.step}"
    )
    legend = Text("  ").join(
        Text(f"{count} {state}", style=STYLES.get(state, ""))
        for state, count in sorted(progress.counts().items())
    )
    return Group("", bar, head, legend, grid(progress.rollouts.values(), width))


def grid(rollouts: Iterable[Rollout], width: int) -> RenderableType:
    """Render each rollout's name, run and turn, with running rollouts first."""
    columns = max(1, width // CELL_WIDTH)
    order = {state: number for number, state in enumerate(STYLES)}
    ranked = sorted(
        rollouts, key=lambda rollout: (order.get(rollout.state, 0), _by_number(rollout.name))
    )
    shown, hidden = ranked[: columns * GRID_ROWS], ranked[columns * GRID_ROWS :]
    table = Table.grid(padding=(0, 1, 0, 0))
    for start in range(0, len(shown), columns):
        table.add_row(*(_cell(rollout) for rollout in shown[start : start + columns]))
    return Group(table, Text(f"and {len(hidden)} more")) if hidden else table


def tables(
    progress: Progress, figures: Figures, rows: Mapping[str, Mapping[str, int]]
) -> list[Table]:
    """Return the final tables. `rows` holds each rollout's row counts by kind."""
    return [
        per_rollout(progress, rows),
        totals(figures, rows),
        pauses(progress),
        start_up(progress),
    ]


def per_rollout(progress: Progress, rows: Mapping[str, Mapping[str, int]]) -> Table:
    """Tabulate each rollout's run number, turns and row counts."""
    kinds = _kinds(rows)
    table = Table("rollout", title="Rows of each rollout")
    for name in ("run", "turns", *(f"{kind} rows" for kind in kinds)):
        table.add_column(name, justify="right")
    for name in sorted({*progress.rollouts, *rows}, key=_by_number):
        known, counted = progress.rollouts.get(name), rows.get(name, {})
        run, turn = (str(known.run), str(known.turn)) if known else ("?", "?")
        table.add_row(name, run, turn, *(str(counted.get(kind, 0)) for kind in kinds))
    return table


def totals(figures: Figures, rows: Mapping[str, Mapping[str, int]]) -> Table:
    """Tabulate the audit's totals, and the total number of rows of each kind."""
    sums = {k: sum(row.get(k, 0) for row in rows.values()) for k in _kinds(rows)}
    counts = {
        "rollouts finished": figures.rollouts,
        "turns finished": figures.turns_finished,
        "turns redone because of the crashes": figures.turns_redone,
        "turns that a restart from the prompt would have redone": figures.turns_redone_from_prompt,
        "tool effects applied in all": figures.effects_applied,
        "tool effects on surviving histories": figures.effects_surviving,
        **{f"{kind} rows": count for kind, count in sums.items()},
    }
    table = Table(title="Totals", show_header=False)
    table.add_column()
    table.add_column(justify="right")
    for name, count in counts.items():
        table.add_row(name, str(count))
    return table


def pauses(progress: Progress) -> Table:
    """Tabulate each save's milliseconds by step, with the median and maximum of each column.

    The `waited` column is how long rollouts were paused.
    """
    saved = progress.saved
    steps = list(dict.fromkeys(step for snapshot in saved for step in snapshot.phases))
    table = Table("snapshot", title=f"Pause of {len(saved)} snapshots, ms")
    for name in (*steps, "waited"):
        table.add_column(name, justify="right")
    lines = [
        [*(snapshot.phases.get(s, 0.0) for s in steps), snapshot.pause_s] for snapshot in saved
    ]
    for snapshot, seconds in zip(saved, lines, strict=True):
        table.add_row(_short(snapshot.snapshot), *map(_milliseconds, seconds))
    if lines:
        columns = list(zip(*lines, strict=True))
        table.add_section()
        table.add_row("p50", *(_milliseconds(statistics.median(column)) for column in columns))
        table.add_row("max", *(_milliseconds(max(column)) for column in columns))
    return table


def _short(snapshot: str) -> str:
    """Shorten `snapshot_000003-000012` to `3-12`, its incarnation and sequence."""
    numbers = snapshot.removeprefix("snapshot_").split("-")
    return "-".join(number.lstrip("0") for number in numbers)


def _milliseconds(seconds: float) -> str:
    """Format a duration as whole milliseconds, without a unit."""
    return f"{seconds * 1000:.0f}"


def start_up(progress: Progress) -> Table:
    """Tabulate start-up and restore times, which are not part of any pause."""
    table = Table("process", title="Starting, apart from the pauses")
    for name in ("times", "p50 s", "max s"):
        table.add_column(name, justify="right")
    for name, seconds in {**progress.starts_s, "restore": progress.restores_s}.items():
        if seconds:
            middle, most = statistics.median(seconds), max(seconds)
            table.add_row(name, str(len(seconds)), f"{middle:.3f}", f"{most:.3f}")
    return table


def _kinds(rows: Mapping[str, Mapping[str, int]]) -> list[str]:
    """Return the sorted kinds of row that are counted for any rollout."""
    return sorted({kind for counted in rows.values() for kind in counted})


def _cell(rollout: Rollout) -> Text:
    """Render a rollout's name, run and turn as a grid cell, coloured by its state."""
    run = f"-a{rollout.run}" if rollout.run else ""
    text = f"{rollout.name}{run} {rollout.turn:>2}".ljust(CELL_WIDTH - 1)
    return Text(text, style=STYLES.get(rollout.state, ""))


def _by_number(name: str) -> list[tuple[int, str]]:
    """Return a natural sort key, so that p2 comes before p10."""
    return [(int(part), "") if part.isdigit() else (0, part) for part in re.split(r"(\d+)", name)]
