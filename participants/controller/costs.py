"""Counts what crashes, outages and pauses have cost a job (docs/reference/monitoring.md).

Counters only grow, and a restore does not reset them. Two copies, such as one in a snapshot and a
later `CostRecord`, are merged by taking the larger value of each counter.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence, Sized
from itertools import repeat
from operator import itemgetter

from attrs import field, frozen

from quiesce.participants.controller.ledger import LedgerEntry
from quiesce.participants.controller.reported import MEANINGS, RESTORE, Name
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.packed import get_packed
from quiesce.participants.data_plane.plane import CAPTURE, DataPlane, batches
from quiesce.participants.gym.protocol.wire import capture_key

MAX_COUNT = 2.0**63


def _check_counts(_: object, __: object, value: float | Mapping[str, float]) -> None:
    """Raise ValueError unless every number is between 0 and `MAX_COUNT`."""
    for number in value.values() if isinstance(value, Mapping) else [value]:
        if not 0 <= number <= MAX_COUNT:
            raise ValueError(f"a cost counter must be between 0 and 2**63, not {number!r}")


@frozen
class CostRecord:
    """A serializable copy of `Costs`.

    Attributes:
        counts: The counters, keyed by `name/cause`.
        turns: How many turns the job had played. In a snapshot, only those of ended rollouts.
        tokens_per_turn: A recent average, used to estimate the tokens of lost turns.
    """

    counts: dict[str, float] = field(factory=dict, validator=_check_counts)
    turns: int = field(default=0, validator=_check_counts)
    tokens_per_turn: float = field(default=0.0, validator=_check_counts)


class Costs:
    """The cost counters of a job.

    Attributes:
        ended_turns: The turns of all finished or dropped rollouts. Unlike the counters, a restore
            resets it to the saved value.
    """

    def __init__(self) -> None:
        self._counts = dict[str, float]()
        self.ended_turns = 0
        self._redone_since_save = 0
        self._seen_turns, self._tokens_per_turn = 0, 0.0

    def totals(self) -> dict[str, float]:
        """Return a flat dict for a logger, with each name's total and each `name/cause`."""
        counts = dict(self._counts)  # Copy it, because a metrics thread may call this.
        totals = defaultdict[str, float](int, dict.fromkeys(MEANINGS, 0))
        for key, count in counts.items():
            totals[key.partition("/")[0]] += count
        everything = totals | dict(sorted(counts.items()))
        return {key: _rounded(count) for key, count in everything.items()}

    def count(self, name: Name, cause: str, amount: float = 1) -> None:
        """Add `amount` to the counter `name/cause`."""
        if amount:
            key = f"{name}/{cause}"
            self._counts[key] = self._counts.get(key, 0) + amount

    def recovered(self, cause: str) -> None:
        """Count a rollout that continued from an earlier point without starting over."""
        self.count("rollouts_recovered", cause)

    def started_over(self, cause: str, turns: int, tokens: int) -> None:
        """Count a rollout that restarts from its prompt, and the turns and tokens it discards."""
        self.count("start_overs", cause)
        self.redone(cause, turns, tokens)
        # Otherwise a restore after a crash would count these turns again.
        self._seen_turns = max(0, self._seen_turns - turns)

    def redone(self, cause: str, turns: int, tokens: int) -> None:
        """Add discarded turns and tokens, which must be generated again, to a cause's totals."""
        self.count("turns_redone", cause, turns)
        self.count("tokens_redone", cause, tokens)

    # -- outside the snapshots -----------------------------------------------------------------

    def record_progress(self, live_turns: int, tokens_per_turn: float | None) -> None:
        """Record the job's progress. `live_turns` counts the turns of unfinished rollouts."""
        self._seen_turns = self.ended_turns + live_turns
        self._tokens_per_turn = tokens_per_turn or self._tokens_per_turn

    def to_record(self) -> CostRecord:
        """Return the counters and the latest progress, to be stored outside the snapshots."""
        turns = max(self._seen_turns, self.ended_turns)
        return CostRecord(dict(self._counts), turns, self._tokens_per_turn)

    def merge_previous(self, record: CostRecord) -> None:
        """Merge in the counters and progress that the previous trainer process recorded."""
        self._merge(record)
        self._seen_turns = record.turns

    # -- in a snapshot -------------------------------------------------------------------------

    def saved(self) -> CostRecord:
        """Return the counters to store in a snapshot. The turn count omits unfinished rollouts."""
        return CostRecord(dict(self._counts), self.ended_turns, self._tokens_per_turn)

    def load(self, saved: CostRecord) -> None:
        """Merge in a snapshot's counters, and adopt its count of the turns of ended rollouts."""
        self._merge(saved)
        self.ended_turns = saved.turns
        self._redone_since_save = _turns_redone(self._counts) - _turns_redone(saved.counts)

    def restored(self, live_turns: int, logged: Sequence[int] = ()) -> int:
        """Record and return how many turns a restore lost because the snapshot lacks them.

        `live_turns` is the number of turns that the restored, unfinished rollouts still have.
        `logged` has the tokens of each lost turn that the row log shows.
        """
        lost = max(0, self._seen_turns - self.ended_turns - live_turns)
        # Those that were thrown away before the crash have been counted already.
        lost = max(lost, len(logged) - self._redone_since_save)
        tokens_per_turn = sum(logged) / len(logged) if logged else self._tokens_per_turn
        self.redone(RESTORE, lost, round(lost * tokens_per_turn))
        self.record_progress(live_turns, None)
        return lost

    def _merge(self, record: CostRecord) -> None:
        """Raise each counter to its value in `record`, if that is higher."""
        for key, count in record.counts.items():
            self._counts[key] = max(count, self._counts.get(key, 0))
        self._tokens_per_turn = self._tokens_per_turn or record.tokens_per_turn


def _turns_redone(counts: Mapping[str, float]) -> int:
    return int(sum(count for key, count in counts.items() if key.startswith("turns_redone/")))


def _rounded(count: float) -> float:
    """Return a whole number as an int, even if it was read as a float. Round any other."""
    return int(count) if count == int(count) else round(count, 6)


def live_turns(keys: Iterable[str], entries: Iterable[LedgerEntry]) -> int:
    """Count the model calls (turns) that the unfinished rollouts in `entries` have made.

    `keys` has the storage key of every recorded model call.
    """
    by_run = Counter(map(itemgetter(0), map(str.partition, keys, repeat("/"))))
    return sum(
        by_run[capture_key(entry.rollout_id, run)]
        for entry in entries
        if entry.unfinished
        for run in range(entry.lineage, entry.attempt_index + 1)
    )


async def capture_keys(plane: DataPlane) -> list[str]:
    """Return the keys of all capture rows, without the cost of their tags where possible."""
    if isinstance(plane, LogDataPlane):
        await plane.catch_up()
        return list(plane.index.rows[CAPTURE])
    return list(await plane.keys(CAPTURE))


async def count_tokens(plane: DataPlane, keys: Collection[str]) -> int:
    """Count the generated tokens in these model calls' rows, or return 0 if reading fails."""
    tokens = 0
    try:
        if isinstance(plane, LogDataPlane):
            return sum(row.summary.tokens for row in await plane.find(CAPTURE, keys))
        for batch in batches(keys):
            rows = await get_packed(plane, CAPTURE, batch)
            generated = (row.get("token_ids") for row in rows.values())
            tokens += sum(len(ids) for ids in generated if isinstance(ids, Sized))
    except (KeyError, ValueError, OSError, TimeoutError):
        return 0
    return tokens
