"""Prints the demo's summary, its live progress and its verbose output."""

from __future__ import annotations

import re
import statistics
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Self

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from quiesce.demo.audit import Audit, Figures
from quiesce.demo.events import Progress, RolloutProgress
from quiesce.demo.options import NEMO_GYM, Options
from quiesce.util.logs import counted, plain

QUIET_S = 30.0  # without a live display, the longest time between two lines
SLOW_START_S = 60.0
GRID_ROWS, CELL_WIDTH, BAR_WIDTH = 12, 16, 24
STYLES = {
    "running": "cyan",
    "parked": "yellow",
    "finished": "green",
    "trained": "dim green",
    "dropped": "red",
}


# -- the default output ----------------------------------------------------------------------------


class Story:
    """Turns events into sentences. `progress` has already seen each event."""

    noun, unfinished, servers = "rollout", "unfinished", "the Gym servers"

    def __init__(
        self, options: Options, progress: Progress, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._options, self._progress, self._clock = options, progress, clock
        self._on_ray = options.data_plane == "transfer_queue"
        self._printed_at = self._started_at = clock()
        self._explained = self._has_trained = False
        self._runs: set[tuple[str, int]] = set()
        self._wants_example = False

    def tell(self, event: Mapping[str, Any]) -> list[str]:
        """Return the lines to print for an event, if any."""
        if lines := self._lines(event):
            self._printed_at = self._clock()
        return lines

    def waiting(self, *, live: bool) -> list[str]:
        """Return lines that show the demo is still working, if it has been silent for long.

        `live` says whether a progress bar is on the screen.
        """
        now = self._clock()
        if (
            self._progress.starting
            and not self._explained
            and now - self._started_at > SLOW_START_S
        ):
            self._explained, self._printed_at = True, now
            cause = (
                "Ray's workers each import torch" if self._on_ray else "Python loads many modules"
            )
            return [
                f"  Slow start: {cause}, which is slow on busy cores or without",
                f"  cached bytecode. Still waiting (--deadline-s is {self._options.deadline_s:g}).",
            ]
        if live or now - self._printed_at < QUIET_S:
            return []
        self._printed_at = now
        return [f"  ... {self._progress.status}"]

    def ending(self, audit: Audit) -> list[str]:
        """Return the summary of a clean audit, or nothing if the audit found problems."""
        if audit.problems:
            return []
        lines = self._findings(audit)
        if pauses_s := [one.pause_s for one in self._progress.saved]:
            lines.append(
                f"  {counted(len(pauses_s), 'snapshot')} paused the {self.noun}s for "
                f"{statistics.median(pauses_s):.2f} s each (median)."
            )
        return lines

    def _findings(self, audit: Audit) -> list[str]:
        """Return the lines that summarize a passed audit."""
        figures = audit.figures
        return [
            f"Audit: {figures.rollouts} rollouts finished once each, and no training row is lost "
            "or duplicated.",
            f"  Their {figures.turns_finished} turns left {figures.effects_surviving} tool "
            "effects: none was applied twice.",
            *(self._cost(audit) if self._progress.crashes else ()),
        ]

    def _cost(self, audit: Audit) -> list[str]:
        """Return the line that compares the turns lost to kills with the cost of starting over."""
        return [
            f"  The kills cost {counted(audit.figures.turns_redone, 'turn')}. Starting over would "
            f"have cost {audit.figures.turns_redone_from_prompt}."
        ]

    def _lines(self, event: Mapping[str, Any]) -> list[str]:
        """Return the lines to print for an event, which are none for a minor one."""
        match event:
            case {"event": "starting", "life": life}:
                self._started_at = self._clock()
                return ["Restarting from what is on disk."] if life else self._opening()
            case {"event": "snapshot", "outcome": "saved"} if len(self._progress.saved) == 1:
                every_s = self._options.interval_s
                return [f"Saved the first snapshot. Another follows every {every_s:g} s."]
            case {"event": "process", "did": "killed", "processes": processes}:
                running = self._progress.counts().get("running", 0)
                return [
                    f"Kill {len(self._progress.crashes)} of {self._options.crashes}: SIGKILL to "
                    f"{processes} processes, with {counted(running, self.noun)} {self.unfinished}."
                ]
            case {"event": "restored", "snapshot": snapshot, "continued": continued}:
                self._wants_example = True
                return [
                    f"  Restored {snapshot} in {event['took_s']:.2f} s, with "
                    f"{counted(continued, self.noun)} to continue."
                ]
            case {"event": "rollout", "rollout": name, "run": run, "turn": turn}:
                return self._example(name, run, turn)
            case {"event": "step", "step": 1, "rows": rows} if not self._has_trained:
                self._has_trained = True  # a restore may repeat the step
                return [f"The trainer took its first step, on {rows} finished rollouts."]
            case {"event": "note", "text": text}:
                return [text]
        return []

    def _opening(self) -> list[str]:
        """Return the demo's first lines, which say what it plays and what it starts."""
        plane = ", Ray and TransferQueue" if self._on_ray else " and an in-memory data plane"
        return [self._headline(), f"Starting a trainer, {self.servers}{plane}."]

    def _headline(self) -> str:
        """Return the opening sentence, which says what the demo plays."""
        options = self._options
        player = "A small LLM" if options.policy == "llm" else "A scripted policy"
        game = options.env if options.env.startswith(NEMO_GYM) else "FrozenLake"
        return f"{player} plays {options.rollouts} multi-turn rollouts of {game}."

    def _example(self, name: str, run: int, turn: int) -> list[str]:
        """Return a line that says at which turn a rollout resumed, for one rollout per restore.

        The arguments describe a tool call that the tool server logged.
        """
        is_first = (name, run) not in self._runs
        self._runs.add((name, run))
        if not (self._wants_example and is_first and turn > 1):
            return []
        self._wants_example = False
        return [f"  Rollout {name}, for example, continues at turn {turn}."]


# -- the live display and the --verbose tables -----------------------------------------------------


class Display:
    """A context manager that prints the demo's events, as a `Story` or else one per line."""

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


def grid(rollouts: Iterable[RolloutProgress], width: int) -> RenderableType:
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
        _per_rollout(progress, rows),
        totals(figures, rows),
        _pauses(progress),
        _start_up(progress),
    ]


def _per_rollout(progress: Progress, rows: Mapping[str, Mapping[str, int]]) -> Table:
    """Tabulate each rollout's run number, turns and row counts."""
    kinds = _kinds(rows)
    table = Table("rollout", title="Rows of each rollout")
    for name in ("run", "turns", *(f"{kind} rows" for kind in kinds)):
        table.add_column(name, justify="right")
    for name in sorted({*progress.rollouts, *rows}, key=_by_number):
        known, row_counts = progress.rollouts.get(name), rows.get(name, {})
        run, turn = (str(known.run), str(known.turn)) if known else ("?", "?")
        table.add_row(name, run, turn, *(str(row_counts.get(kind, 0)) for kind in kinds))
    return table


def totals(figures: Figures, rows: Mapping[str, Mapping[str, int]]) -> Table:
    """Tabulate the audit's totals, and the total number of rows of each kind."""
    sums = {k: sum(row.get(k, 0) for row in rows.values()) for k in _kinds(rows)}
    counts = {
        "rollouts finished": figures.rollouts,
        "turns finished": figures.turns_finished,
        "turns repeated because of the crashes": figures.turns_redone,
        "turns that starting over would have repeated": figures.turns_redone_from_prompt,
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


def _pauses(progress: Progress) -> Table:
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
    """Shorten `snapshot_000003-000012` to `3-12`: the trainer's start number and save number."""
    numbers = snapshot.removeprefix("snapshot_").split("-")
    return "-".join(number.lstrip("0") for number in numbers)


def _milliseconds(seconds: float) -> str:
    """Format a duration as whole milliseconds, without a unit."""
    return f"{seconds * 1000:.0f}"


def _start_up(progress: Progress) -> Table:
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
    """Return the sorted row types, such as "training", in these counts by rollout and type."""
    return sorted({kind for row_counts in rows.values() for kind in row_counts})


def _cell(rollout: RolloutProgress) -> Text:
    """Render a rollout's name, run and turn as a grid cell, coloured by its state."""
    run = f"-a{rollout.run}" if rollout.run else ""
    text = f"{rollout.name}{run} {rollout.turn:>2}".ljust(CELL_WIDTH - 1)
    return Text(text, style=STYLES.get(rollout.state, ""))


def _by_number(name: str) -> list[tuple[int, str]]:
    """Return a natural sort key, so that p2 comes before p10."""
    return [(int(part), "") if part.isdigit() else (0, part) for part in re.split(r"(\d+)", name)]
