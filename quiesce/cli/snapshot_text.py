"""Formats the description of a snapshot as the lines that `quiesce show` prints."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from quiesce.cli.command import files
from quiesce.participants.gym.protocol import wire
from quiesce.storage.folder.strays import described

MOST_NAMED = 10


def lines(shown: Mapping[str, Any], *, whole: bool = False) -> Iterator[str]:
    """Format the result of `inspection.show`. With `whole`, name every rollout that starts over."""
    fence, anchor = shown["fence"], shown["anchor"]
    yield f"{shown['id']}  written {shown['created_at']}"
    yield f"  by incarnation {fence['incarnation']} of root {fence['root']}"
    yield f"  went on from {shown['parent'] or 'nothing'}"
    yield f"  trainer checkpoint: {'none' if anchor is None else 'step ' + str(anchor['step'])}"
    yield f"  {files(shown['files'])}, {shown['size_bytes']} bytes"
    if shown.get("strays"):
        yield f"  {described(shown['strays'])}"
    for name, part in shown["parts"].items():
        yield f"{name} (format {shown['formats'].get(name)})"
        for key, value in part.items():
            yield from _indented(key, value)
    if shown["refused"]:
        yield f"a restore refuses it: {shown['refused']}"
    if not_started := shown.get("not_started"):
        yield f"not started yet: {len(not_started)}"
    if shown["starts_over"]:
        yield from _starting_over(shown["starts_over"], whole=whole)


def _starting_over(reasons: Mapping[str, str], *, whole: bool) -> Iterator[str]:
    """Yield the lines about rollouts that start over. `reasons` is keyed by rollout id."""
    yield f"start over after a restore: {len(reasons)}"
    if whole or len(reasons) <= MOST_NAMED:
        yield from (f"  {rollout}: {wire.explained(reason)}" for rollout, reason in reasons.items())
        return
    for reason, count in Counter(reasons.values()).most_common():
        yield f"  {count}: {wire.explained(reason)}"
    yield "  (--all names each of them)"


def _indented(key: str, value: Any) -> Iterator[str]:
    """Yield an indented `key: value` line or, for a mapping, its size and a line per entry."""
    if not isinstance(value, Mapping):
        yield f"  {key}: {value}"
        return
    yield f"  {key}: {len(value)}"
    for name, fact in value.items():
        said = fact
        if isinstance(fact, Mapping):
            said = ", ".join(f"{k} {v}" for k, v in fact.items() if v is not None)
        yield f"    {name}: {said}"
