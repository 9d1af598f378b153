"""Builds the sessions that the demo audits."""

from __future__ import annotations

from quiesce.demo.events import Effect


def session(
    rollout: str, turns: int, run: str = "1.0", after: Effect | None = None
) -> list[Effect]:
    """Return a seed effect and its steps up to `turns`, or only the steps that follow `after`."""
    log: list[Effect] = []
    last = after
    for turn in range(last.turn + 1 if last else 0, turns + 1):
        effect = Effect(
            kind="step" if turn else "seed",
            rollout=rollout,
            run=run,
            lineage="0",
            request=f"{rollout}-{run}-{turn}",
            turn=turn,
            parent=last.token if last else "",
            token=f"{rollout}/{run}/{turn}",
        )
        log.append(effect)
        last = effect
    return log
