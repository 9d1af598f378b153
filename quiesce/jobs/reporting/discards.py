"""The samples that no step returns, which snapshots retain until a step's figures have them."""

from __future__ import annotations

import json
from collections.abc import Sequence

import msgspec
from attrs import evolve, frozen

from quiesce.jobs.reporting.step_log import DroppedGroups, LoggedRollout
from quiesce.participants.controller.bookkeeping import LazyRecords
from quiesce.participants.controller.ledger import LedgerEntry, RolloutLedger
from quiesce.participants.controller.marks import count_replies
from quiesce.participants.controller.state import Records
from quiesce.participants.controller.training_queue import TrainingQueue
from quiesce.participants.gym.protocol.ends import AGENT_ERROR
from quiesce.util import strict

FILTERED = "filtered"  # the drop reason of a group that the trainer has rejected


@frozen
class _LastFailure:
    """The last attempt in which the agent of an unfinished rollout has failed.

    Attributes:
        finish_reasons: Those of its model calls.
        earlier_reasons: Those of the attempts that failed before it.
    """

    rollout: str
    lineage: int
    end: str
    finish_reasons: tuple[str, ...] = ()
    earlier_reasons: tuple[str, ...] = ()


@frozen
class _DroppedGroup:
    """A group that was rejected or given up.

    Attributes:
        rollouts: A list of `LoggedRollout`, as JSON text.
        follows: The untrained group that had finished just before it, if any.
        step: The step whose figures it belongs to, once that is known.
    """

    group: str
    reason: str
    rollouts: str
    follows: str
    step: int | None = None


class Discards:
    """The failed attempts and the dropped groups of a job."""

    def __init__(self, saved: Records) -> None:
        failures = (
            strict.read(_LastFailure, record, "a failed attempt")
            for record in saved.get("failures", ())
        )
        groups = (
            strict.read(_DroppedGroup, record, "a dropped group")
            for record in saved.get("dropped_groups", ())
        )
        self._failures = {failure.rollout: failure for failure in failures}
        self._groups = {group.group: group for group in groups}

    def records(self, ledger: RolloutLedger) -> Records:
        """Return the state for a snapshot, and forget what is no longer needed."""
        for name in list(self._failures):
            if (entry := ledger.get(name)) is None or entry.is_closed:
                del self._failures[name]
        for name, group in list(self._groups.items()):
            if group.step is not None and group.step <= ledger.totals.trained_step:
                del self._groups[name]
        lists = {
            "failures": LazyRecords(self._failures),
            "dropped_groups": LazyRecords(self._dropped(ledger)),
        }
        return {name: records for name, records in lists.items() if records}

    def add_failure(self, entry: LedgerEntry, end: str, finish_reasons: Sequence[str]) -> None:
        self._failures[entry.rollout_id] = _LastFailure(
            entry.rollout_id, entry.lineage, end, tuple(finish_reasons), self.finish_reasons(entry)
        )

    def finish_reasons(self, entry: LedgerEntry) -> tuple[str, ...]:
        """Return the finish reasons of the attempts that failed before the current one."""
        if (last := self._failures.get(entry.rollout_id)) is None:
            return ()
        return last.earlier_reasons + (() if last.lineage == entry.lineage else last.finish_reasons)

    def failures_of(self, entry: LedgerEntry) -> LoggedRollout | None:
        """Describe a rollout that will never finish by its failed attempts, if it has any."""
        # The snapshots of earlier releases have only the number of those attempts.
        last = self._failures.get(entry.rollout_id, _LastFailure("", -1, AGENT_ERROR))
        if not (attempts := entry.resampled + (last.lineage == entry.lineage)):
            return None
        replies, truncated = count_replies(json.dumps(last.earlier_reasons + last.finish_reasons))
        return LoggedRollout(
            entry.rollout_id,
            last.end,
            turns=len(last.finish_reasons),
            resampled=attempts - 1,
            replies=replies,
            truncated_replies=truncated,
        )

    def add_group(
        self, name: str, reason: str, rollouts: Sequence[LoggedRollout], queue: TrainingQueue
    ) -> None:
        """Record a group that is about to be dropped. It counts once the ledger has dropped it."""
        # A restore returns the claimed groups to the queue, ahead of this one.
        claimed = (group for step in sorted(queue.claims, key=int) for group in queue.claims[step])
        ahead = (*claimed, *queue.buffered)
        if name in ahead:
            ahead = ahead[: ahead.index(name)]
        text = msgspec.json.encode(rollouts).decode()
        self._groups[name] = _DroppedGroup(name, reason, text, ahead[-1] if ahead else "")

    def forget_groups(self) -> None:
        self._groups.clear()

    def claim(self, step: int, ledger: RolloutLedger, later: Sequence[str]) -> DroppedGroups:
        """Return a step's dropped groups. Those that follow one of `later` wait for another."""
        claimed = DroppedGroups()
        for name, group in self._dropped(ledger).items():
            if group.step == step or (group.step is None and group.follows not in later):
                self._groups[name] = evolve(group, step=step)
                kind = claimed.rejected if group.reason == FILTERED else claimed.given_up
                kind.append(msgspec.json.decode(group.rollouts, type=list[LoggedRollout]))
        return claimed

    def _dropped(self, ledger: RolloutLedger) -> dict[str, _DroppedGroup]:
        return {
            name: group
            for name, group in self._groups.items()
            if all(entry.state == "dropped" for entry in ledger.group(name))
        }
