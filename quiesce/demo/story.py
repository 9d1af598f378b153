"""The demo's default output: about twenty lines, built from its events (quiesce.demo.events)."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Mapping
from typing import Any

from quiesce.demo.audit import Audit
from quiesce.demo.options import NEMO_GYM, Options
from quiesce.demo.progress import Progress

QUIET_S = 30.0  # without a live display, the longest time between two lines
SLOW_START_S = 60.0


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
        """Return the lines that are due after a long silence.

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
                f"  {count(len(pauses_s), 'snapshot')} paused the {self.noun}s for "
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
            f"  The kills cost {count(audit.figures.turns_redone, 'turn')}. Starting over would "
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
                    f"{processes} processes, with {count(running, self.noun)} {self.unfinished}."
                ]
            case {"event": "restored", "snapshot": snapshot, "continued": continued}:
                self._wants_example = True
                return [
                    f"  Restored {snapshot} in {event['took_s']:.2f} s, with "
                    f"{count(continued, self.noun)} to continue."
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
        """Report one continued rollout per restore, based on the tool server's own log."""
        is_first = (name, run) not in self._runs
        self._runs.add((name, run))
        if not (self._wants_example and is_first and turn > 1):
            return []
        self._wants_example = False
        return [f"  Rollout {name}, for example, resumes at turn {turn}."]


def count(number: int, noun: str) -> str:
    """Format a count with its noun, such as "1 turn" or "3 turns"."""
    return f"{number} {noun}{'' if number == 1 else 's'}"
