"""Exports the trainer's final state as plain data, for the audit in another process."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any

from quiesce.participants.controller.ledger import Ledger
from quiesce.participants.controller.training_rows import owned

Rows = Mapping[str, Mapping[str, Any]]  # training rows by rollout
Steps = Mapping[int, Rows]  # the rows that each durable training step used, by step

UNTRAINED = frozenset({"sealed", "claimed"})


def gather(
    drawn: Iterable[str], ledger: Ledger, rows: Rows, steps: Steps, capture: Iterable[str]
) -> dict[str, Any]:
    """Collect the evidence, given the `rows` and `capture` keys that remain in the data plane.

    A finished rollout is counted from the ledger until it is trained, and then from its durable
    step.
    """
    entries, captured = list(ledger.entries()), sorted(capture)
    trained = [(name, row) for step in steps.values() for name, row in step.items()]
    used = [(name, row["result"]) for name, row in trained]
    waiting = [entry.rollout_id for entry in entries if entry.state in UNTRAINED]
    finished = [*used, *((name, _result(rows.get(name))) for name in waiting)]
    return {
        "finished": [_finish(name, result) for name, result in finished],
        "rewards": {name: result["reward"] for name, result in finished},
        "chained": {
            **{name: row.get("chained", 0) for name, row in trained},
            **{name: chained(row) for name, row in rows.items()},
        },
        "dropped": _dropped(set(drawn) - {name for name, _ in used}, ledger),
        "rows": sorted(rows),
        "trained": {str(step): sorted(step_rows) for step, step_rows in steps.items()},
        "capture": captured,
        "capture_named": sorted({key for entry in entries for key in entry.rows}),
    }


def chained(row: Mapping[str, Any]) -> int:
    """Return how many of a training row's calls, from the first on, form one prefix chain.

    In a chain, each prompt begins with the previous call's prompt and reply.
    """
    prompts, replies = iter(row.get("prompt_token_ids", ())), iter(row.get("token_ids", ()))
    lengths = list(zip(row.get("prompt_lengths", ()), row.get("choice_lengths", ()), strict=False))
    history: list[int] = []
    for calls, (asked, said) in enumerate(lengths):
        prompt = list(islice(prompts, asked))
        if prompt[: len(history)] != history:
            return calls
        history = [*prompt, *islice(replies, said)]
    return len(lengths)


def rows_of(rollouts: Iterable[str], evidence: Mapping[str, Any]) -> dict[str, dict[str, int]]:
    """Count each rollout's remaining training rows, trained rows and remaining capture rows."""
    trained = [name for names in evidence["trained"].values() for name in names]
    return {
        name: {
            "training": evidence["rows"].count(name),
            "trained": trained.count(name),
            "capture": len(owned(evidence["capture"], [name])[name]),
        }
        for name in rollouts
    }


def _dropped(untrained: set[str], ledger: Ledger) -> list[str]:
    """Return the missing rollouts if they account exactly for the dropped groups, or else [].

    The ledger keeps the number of groups that it dropped, but not their names.
    """
    here = {entry.rollout_id for entry in ledger.entries() if entry.state != "dropped"}
    missing = sorted(untrained - here)
    groups = {name.partition("_")[0] for name in missing}
    return missing if len(groups) == sum(ledger.totals.dropped.values()) else []


def _result(row: Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return a row's result, or an empty one if the row is missing, which the audit reports."""
    if row is None:
        return {"turns": 0, "token": "", "reward": 0.0}
    result: dict[str, Any] = json.loads(row["result"])
    return result


def _finish(rollout: str, result: Mapping[str, Any]) -> dict[str, Any]:
    """Return a finished rollout's id, its number of turns and its last effect's token."""
    said = result.get("info", result)  # NeMo Gym puts such extra fields under "info".
    return {"rollout": rollout, "turns": said["turns"], "token": said["token"]}
