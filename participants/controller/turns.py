"""Counts the turns and tokens in capture rows. A failure to count is never raised."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sized

from quiesce.participants.controller.rollout import LedgerEntry
from quiesce.participants.data_plane.packed import get_packed
from quiesce.participants.data_plane.plane import CAPTURE, DataPlane, batches
from quiesce.participants.gym.protocol.wire import capture_key


def live_turns(keys: Iterable[str], entries: Iterable[LedgerEntry]) -> int:
    """Count the turns in unfinished rollouts' current histories, given all capture row keys."""
    by_run = Counter(key.partition("/")[0] for key in keys)
    return sum(
        by_run[capture_key(entry.rollout_id, run)]
        for entry in entries
        if entry.unfinished
        for run in range(entry.lineage, entry.attempt_index + 1)
    )


async def tokens_in(plane: DataPlane, keys: Collection[str]) -> int:
    """Count the generated tokens in these capture rows. Return 0 if any cannot be read."""
    tokens = 0
    try:
        for some in batches(keys):
            rows = await get_packed(plane, CAPTURE, some)
            generated = (row.get("token_ids") for row in rows.values())
            tokens += sum(len(ids) for ids in generated if isinstance(ids, Sized))
    except (KeyError, ValueError, OSError, TimeoutError):
        return 0
    return tokens
