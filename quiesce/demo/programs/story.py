"""The demo's default output for coding agents."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quiesce.demo.audit import Audit
from quiesce.demo.story import Story, count

SHOWN = 8  # the most agents to show in the table of repeated calls


class ProgramStory(Story):
    noun, unfinished, servers = "agent", "in mid-work", "a program server, a policy server"
    _calls_kept = 0

    def _headline(self) -> str:
        """Return the opening sentence, which says what the demo plays."""
        return (
            f"{self._options.rollouts} coding agents repair small repositories, each in its own "
            "sandbox. Their policy is scripted."
        )

    def _lines(self, event: Mapping[str, Any]) -> list[str]:
        """Return the lines to print for an event, including one resumed agent per restore."""
        if event["event"] != "resumed":
            return super()._lines(event)
        calls, commands = event["calls"], event["commands"]
        self._calls_kept += calls
        if not (self._wants_example and commands):
            return []
        self._wants_example = False
        where = f"{'in' if calls > commands else 'after'} turn {calls}"
        return [
            f"  {event['rollout']} goes on {where}: {count(calls, 'call')} and "
            f"{count(commands, 'command')} replayed, not run."
        ]

    def _example(self, name: str, run: int, turn: int) -> list[str]:  # noqa: ARG002
        """Return no lines, because `_lines` reports a resumed agent instead."""
        return []

    def _findings(self, audit: Audit) -> list[str]:
        """Return the lines that summarize a passed audit of coding agents."""
        figures = audit.figures
        return [
            f"Audit: all {figures.rollouts} agents ended with their tests green, and no training "
            "row is lost or doubled.",
            f"  Their files show each of {figures.effects_surviving} commands once. No command of "
            "a saved turn ran twice.",
            "  Each token history is one prefix chain. No sandbox, process or scratch folder is "
            "left.",
            *(self._cost(audit) if self._progress.crashes else []),
        ]

    def _cost(self, audit: Audit) -> list[str]:
        """Return the lines of a table of repeated model calls, by kill and rollout."""
        redone = audit.calls_redone
        total = sum(map(sum, redone.values()))
        names = sorted(redone, key=lambda name: -sum(redone[name]))[:SHOWN]
        names = [name for name in redone if name in names]
        rows = [["" if len(names) == len(redone) else "the most:", *names]]
        rows += [
            [f"kill {kill + 1}", *(str(redone[name][kill]) for name in names)]
            for kill in range(len(self._progress.crashes))
        ]
        return [
            f"  The kills cost {count(total, 'model call')}. Starting over would have cost "
            f"{total + self._calls_kept}. Calls made again:",
            *(f"    {head:<9}{''.join(f'{cell:>7}' for cell in cells)}" for head, *cells in rows),
        ]
