"""`restarts.jsonl`, the one account of what each restart has kept and repeated.

Whatever reports on restarts prints from these records, so that all reports agree.
"""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import msgspec

from quiesce.participants.controller.reported import RESTORE
from quiesce.util.logs import counted

FILE = "restarts.jsonl"
MOST_PRINTED = 5  # of the newest restarts, and of the reasons of each
Count = Annotated[int, msgspec.Meta(ge=0)]


class RestoredRollout(msgspec.Struct, frozen=True):
    """What one restart has done to one rollout.

    Attributes:
        finished: Whether the rollout had finished before the restart.
        turns_kept: How many of its turns the model does not have to generate again.
        calls_repeated: How many model calls it had sent in vain. They were in flight, or their
            replies are lost or discarded.
        reason: Why it has lost more than its calls in flight, or "".
    """

    id: str
    finished: bool
    turns_kept: Count
    calls_repeated: Count
    reason: str = ""

    def describe(self) -> str:
        text = _kept_and_repeated(self.turns_kept, self.calls_repeated)
        return f"{text}, because {self.reason}" if self.reason else text


class RestartAccount(msgspec.Struct):
    """One line of the file. A later line of the same incarnation replaces some of its rollouts.

    Attributes:
        at: Its Unix time.
        step: The step of the checkpoint that a `Job` has continued from. A run has none.
    """

    incarnation: int
    at: Annotated[float, msgspec.Meta(ge=0, lt=1e11)]
    step: int | None
    rollouts: list[RestoredRollout]

    def line(self) -> bytes:
        return f"{json.dumps(msgspec.to_builtins(self), separators=(',', ':'))}\n".encode()

    @property
    def title(self) -> str:
        time = datetime.fromtimestamp(self.at, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
        return time if self.step is None else f"{time}, after step {self.step}"

    def totals(self) -> dict[str, Any]:
        """Return the sums over its rollouts, for JSON output."""
        finished = sum(rollout.finished for rollout in self.rollouts)
        reasons = Counter(rollout.reason for rollout in self.rollouts if rollout.reason)
        return {
            "incarnation": self.incarnation,
            "at": self.at,
            "step": self.step,
            "finished": finished,
            "unfinished": len(self.rollouts) - finished,
            "turns_kept": sum(rollout.turns_kept for rollout in self.rollouts),
            "calls_repeated": sum(rollout.calls_repeated for rollout in self.rollouts),
            "reasons": dict(reasons.most_common()),
        }

    def describe(self) -> str:
        """Return the sentences that every command prints about this restart."""
        totals = self.totals()
        text = (
            f"{totals['finished']:,} finished and "
            f"{counted(totals['unfinished'], 'unfinished rollout')}: "
            f"{_kept_and_repeated(totals['turns_kept'], totals['calls_repeated'])}."
        )
        for reason, count in list(totals["reasons"].items())[:MOST_PRINTED]:
            text += f" {counted(count, 'rollout')} had to go back or start over, because {reason}."
        return text


def _kept_and_repeated(turns: int, calls: int) -> str:
    return f"{counted(turns, 'turn')} kept, {counted(calls, 'call')} repeated"


def read_restarts(root: Path) -> list[RestartAccount]:
    """Return the restarts of a job or a run, oldest first. Damaged lines are left out."""
    restarts: dict[int, RestartAccount] = {}
    rollouts: dict[int, dict[str, RestoredRollout]] = {}
    with contextlib.suppress(OSError), (root / FILE).open("rb") as lines:
        for line in lines:
            try:
                new = msgspec.convert(json.loads(line), RestartAccount)
            except (ValueError, RecursionError):
                continue
            restarts.setdefault(new.incarnation, new)
            rollouts.setdefault(new.incarnation, {}).update({it.id: it for it in new.rollouts})
    for incarnation, restart in restarts.items():
        restart.rollouts = list(rollouts[incarnation].values())
    return list(restarts.values())


def describe_earlier(restarts: Sequence[RestartAccount]) -> str:
    """Sum up restarts that get no line each. Their kept turns overlap, and so have no sum."""
    calls = sum(restart.totals()["calls_repeated"] for restart in restarts)
    return f"{counted(len(restarts), 'restart')}, with {counted(calls, 'call')} repeated."


def restart_lines(restarts: Sequence[RestartAccount], label: str = "restart ") -> Iterator[str]:
    """Yield a line for each of the newest restarts, which begins with `label`."""
    if earlier := restarts[:-MOST_PRINTED]:
        yield f"{label}earlier: {describe_earlier(earlier)}"
    for restart in restarts[-MOST_PRINTED:]:
        yield f"{label}at {restart.title}, with {restart.describe()}"


def other_costs(costs: Mapping[str, float], restarts: Sequence[RestartAccount]) -> dict[str, float]:
    """Return the counters of `Job.costs`, without their estimates of what these restarts cost."""
    others = dict(costs)
    for name in ("turns_redone", "tokens_redone", "start_overs") if restarts else ():
        others[name] = others.get(name, 0) - others.pop(f"{name}/{RESTORE}", 0)
    return others


def describe_redone(costs: Mapping[str, float], restarts: Sequence[RestartAccount]) -> str:
    """Describe the work that was lost in other ways, as in an outage. It is "" if there is none."""
    costs = other_costs(costs, restarts)
    parts = []
    for name, noun in (("turns_redone", "turn"), ("start_overs", "start-over")):
        causes = ", ".join(
            f"{key.partition('/')[2]} {count:,.0f}"
            for key, count in costs.items()
            if key.startswith(f"{name}/")
        )
        if causes:
            parts.append(f"{counted(int(costs.get(name, 0)), noun)} ({causes})")
    return ", ".join(parts)
