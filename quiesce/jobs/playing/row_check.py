"""Hands the trainer only rows that it can train on, and has the others sampled again (O7)."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping

from quiesce.jobs.errors import SetupError
from quiesce.jobs.playing.controllers import JobController
from quiesce.participants.controller.ledger import MASKED
from quiesce.participants.controller.restoring import GAVE_UP, NO_SAMPLE, NO_TOKENS
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.data_plane.plane import TRAIN, Row
from quiesce.participants.data_plane.row_index import RowsDamaged
from quiesce.participants.gym.protocol import ends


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
        usable = {name: row for name, row in rows.items() if name not in lacking}
        await self.check_tokens(usable)
        return usable

    async def check_tokens(self, rows: Mapping[str, PackedRow]) -> None:
        """Start rollouts over, once, that lack the tokens which the model server now gives."""
        sampled = {name: row for name, row in rows.items() if row["turns"]}
        names = {name for name, row in sampled.items() if not _has_tokens(row)}
        if len(names) < len(sampled):
            self._gives_tokens = True
        names -= self._sampled_again
        probe = self._rl.settings.gives_tokens
        if self._gives_tokens is None and probe and (restored := names & self._restored):
            self._gives_tokens = await probe(json.loads(rows[min(restored)]["model"])[0])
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
    # Earlier releases stored some of these as the agent's or the task's failure.
    error = row.get("error") or ""
    was_misfiled = error.startswith("UncapturedModelCall:") or ends.end_of(error) in ends.OUTAGES
    return row.get("end") == ends.LOST or was_misfiled


def _has_tokens(row: Row) -> bool:
    """Return whether a call of the rollout has token ids, and whether any logprob is finite."""
    gaps = (set(missing.split()) for missing in json.loads(row.get("missing", '[""]')))
    logprobs = len(row.get("logprobs", ()))
    all_fail = len(row.get("nonfinite_at", ())) == logprobs > 1
    return any(not gap for gap in gaps) and not all_fail
