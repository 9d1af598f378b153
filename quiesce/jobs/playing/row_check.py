"""Hands the trainer only rows that it can train on, and has the others sampled again."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping
from itertools import accumulate, pairwise

from quiesce.jobs.errors import SetupError
from quiesce.jobs.playing.controllers import JobController
from quiesce.participants.controller.ledger import MASKED
from quiesce.participants.controller.restoring import GAVE_UP, NO_SAMPLE, NO_TOKENS
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.data_plane.plane import TRAIN, Row
from quiesce.participants.data_plane.row_index import RowsDamaged
from quiesce.participants.gym.protocol import ends
from quiesce.storage.upgrade import upgraded
from quiesce.storage.upgrade.records import known_models

_NO_LOGPROBS = "logprobs"  # in the column `missing`


class RowCheck:
    """Reads the rows of finished groups for the trainer.

    Its methods raise `RowsDamaged` if they have started rollouts over. The caller then waits for
    those, and reads again.
    """

    def __init__(self, rl: JobController) -> None:
        self._rl = rl
        self._restored: set[str] = set()
        self._sampled_again: set[str] = set()
        self._gives_tokens: bool | None = None  # of the model server, if that is known

    async def start(self) -> None:
        """Note what the restore has brought back, and start over what has no sample."""
        entries = self._rl.ledger.entries()
        self._restored = {entry.rollout_id for entry in entries if not entry.starts_fresh}
        await self._start_lost_over()

    async def step_rows(self, step: int) -> dict[str, PackedRow]:
        """Return the rows of a step's groups, without those that `max_masked` leaves out."""
        return await self.checked(await self._rl.packed_rows(step))

    async def checked(self, rows: Mapping[str, PackedRow]) -> dict[str, PackedRow]:
        """Return the rows of complete groups that have a sample, once they have tokens too."""
        usable = await self.with_samples(rows)
        await self.check_tokens(usable)
        return usable

    async def with_samples(self, rows: Mapping[str, PackedRow]) -> dict[str, PackedRow]:
        """Return the rows of complete groups, without those that `max_masked` leaves out.

        Raises:
            SetupError: A group lacks more samples than that. They start over at the next call.
        """
        lacking = {name: row for name, row in rows.items() if MASKED in row or _is_lost(row)}
        counts = Counter(self._rl.members(name)[0] for name in lacking)
        for name, row in lacking.items():
            members = self._rl.members(name)
            allowed = min(self._rl.max_masked, len(members) - 1)
            if MASKED not in row and counts[members[0]] > allowed:
                await self._start_lost_over(*lacking)
                raise SetupError(
                    GAVE_UP,
                    f"{name} has no sample that could be scored. {row['error']}\nRepair the cause "
                    "and start again. The other rollouts are kept. To train on smaller groups "
                    "instead, raise max_masked.",
                )
        return {name: row for name, row in rows.items() if name not in lacking}

    async def check_tokens(self, rows: Mapping[str, PackedRow]) -> None:
        """Start rollouts over, once, that lack the tokens which the model server now gives."""
        gaps = {name: _gaps_of(row) for name, row in rows.items() if row["turns"]}
        if not all(map(all, gaps.values())):
            self._gives_tokens = True
        # In this process the policy server refuses a broken reply, unless it has seen no other. A
        # reply without ids may also have gaps that depend on the sample, so it is not repeated.
        names = {
            name
            for name, of_calls in gaps.items()
            if name not in self._sampled_again
            if set(of_calls) == {_NO_LOGPROBS}
            or (name in self._restored and (all(of_calls) or _NO_LOGPROBS in of_calls))
        }
        probe = self._rl.settings.gives_tokens
        if self._gives_tokens is None and probe and (restored := names & self._restored):
            self._gives_tokens = await probe(next(iter(known_models(rows[min(restored)])), ""))
        if names and self._gives_tokens:
            self._sampled_again |= names
            await self._rl.sample_again(names, NO_TOKENS)
            raise RowsDamaged(names)

    async def _start_lost_over(self, *also: str) -> None:
        """Start over the lost rollouts among these and all later steps, after one repair."""
        rl = self._rl
        later = (entry.row_key for entry in rl.ledger.unclaimed() if entry.needs_row)
        rows = await rl.text_columns(TRAIN, {*later, *also}, "rollout", "end", "error")
        if lost := {row["rollout"] for row in rows if _is_lost(row)}:
            await rl.sample_again(lost, NO_SAMPLE)


def _is_lost(row: Row) -> bool:
    return upgraded("row's end", row).get("end") == ends.LOST


def _gaps_of(row: Row) -> list[str]:
    """Return the token data that each call lacks. Several logprobs that all fail count as none."""
    gaps: list[str] = json.loads(row.get("missing", '[""]'))
    nonfinite = set(row.get("nonfinite_at", ()))
    bounds = pairwise(accumulate(row.get("logprob_counts", ()) if nonfinite else (), initial=0))
    for call, (start, stop) in enumerate(bounds):
        if stop - start > 1 and nonfinite.issuperset(range(start, stop)):
            gaps[call] = gaps[call] or _NO_LOGPROBS
    return gaps
