"""Measures how long a pause waits for model calls in flight, under each of the settings."""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import Sequence
from typing import Any

from benchmarks.fleet import Size
from benchmarks.saves import job
from benchmarks.tables import Table
from quiesce import Saved
from quiesce.fsm.ports.outcome import Aborted

ROLLOUTS, TIMES, LONG_S, DEADLINE_S = 64, 3, 10.0, 2.0
NEVER_S = 3600.0
CHOICES: tuple[dict[str, Any], ...] = (
    {"drain": "calls"},
    {"drain": "none"},
    {"drain": "none", "release_at": "cut"},
)
STRAGGLERS: tuple[dict[str, Any], ...] = (
    {"drain": "calls", "straggler": "abort"},
    {"drain": "calls", "straggler": "start_over"},
    {"drain": "none"},
)


async def waits(calls_s: Sequence[float]) -> list[Table]:
    """Measure the pause for each duration of a model call in `calls_s`."""
    setup = {"rollouts": ROLLOUTS, "repeats": TIMES, "long_s": LONG_S, "deadline_s": DEADLINE_S}
    table = Table("waits", setup)
    for call_s in calls_s:
        for choice in CHOICES:
            table.rows.append((f"{call_s:g} s", *await _pause(call_s, choice, {})))
    for choice in STRAGGLERS:
        limit = {"prepare_timeout_s": DEADLINE_S}
        table.rows.append(("never ends", *await _pause(NEVER_S, choice, limit)))
    return [table]


async def _pause(
    call_s: float, choice: dict[str, Any], limit: dict[str, float]
) -> tuple[str, str, float]:
    times = 1 if LONG_S < call_s < NEVER_S else TIMES
    outcomes = [await _save(call_s, choice | limit) for _ in range(times)]
    label = ", ".join(f"{key}={value}" for key, value in choice.items())
    kinds = " or ".join({type(outcome).__name__.lower() for outcome in outcomes})
    return label, kinds, statistics.median(map(_paused_s, outcomes)) * 1e3


async def _save(call_s: float, config: dict[str, Any]) -> Saved | Aborted:
    async with job(Size(ROLLOUTS), **config) as trainer:
        trainer.fleet.model.go_on(call_s)
        await asyncio.sleep(min(call_s, 1.0) / 2)
        outcome = await trainer.engine.save()
    if not isinstance(outcome, Saved | Aborted):
        raise RuntimeError(f"The measured save was neither saved nor aborted: {outcome}")
    return outcome


def _paused_s(outcome: Saved | Aborted) -> float:
    return outcome.pause_s if isinstance(outcome, Saved) else sum(outcome.phases.values())
