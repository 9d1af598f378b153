"""Fetches the history of a rollout that is still on the servers."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Any, Protocol

from attrs import evolve

from quiesce.participants.data_plane.packed import get_packed, unpack_row
from quiesce.participants.data_plane.plane import CAPTURE, DataPlane, Row, batches
from quiesce.participants.gym.protocol.branching import Copy
from quiesce.participants.gym.protocol.wire import RunRequest
from quiesce.participants.histories.history import History, turns_of
from quiesce.participants.histories.images import with_images
from quiesce.storage.journal.records import decode_journal

TIMEOUT_S = 60.0


class Forks(Protocol):
    """The methods of the coordinator that forking uses. They raise `Refused` or `Unavailable`."""

    async def lookup(self, rollout_id: str, timeout_s: float) -> Copy:
        """Return a copy of a rollout's journal, or of its result if it has finished."""

    async def sessions(self, rollout_id: str, timeout_s: float) -> dict[str, Any]:
        """Fetch the state of a rollout's tool sessions, by service."""

    async def offer(self, request: RunRequest, timeout_s: float) -> None:
        """Send a fork's tool servers the parent's session states, which the fork starts from."""


async def fetch_history(gym: Forks, plane: DataPlane, rollout_id: str) -> History:
    """Fetch a running rollout's history, leaving its token records in their packed form.

    Tool session states are fetched before the journal of calls. A state that is older than the
    journal can be updated by repeating calls, while a newer one cannot be undone.

    Raises:
        Refused: No server has this rollout. The code is `unknown_rollout`.
    """
    sessions = await gym.sessions(rollout_id, TIMEOUT_S)
    copy = await gym.lookup(rollout_id, TIMEOUT_S)
    if copy.reply is not None:
        history = History.of_reply(copy.reply)
    else:
        journal = decode_journal(copy.journal)
        history = History(rollout_id=rollout_id, run=copy.attempt_index, journal=journal)
    keys = [entry.row for entry in turns_of(history.journal) if entry.row]
    rows = await existing_rows(plane, keys)
    return with_images(evolve(history, sessions=sessions, rows=rows), copy.reply)


def with_plain_rows(history: History) -> History:
    """Return the history with its rows unpacked, as users receive it."""
    return evolve(history, rows={key: unpack_row(row) for key, row in history.rows.items()})


async def existing_rows(plane: DataPlane, keys: Iterable[str]) -> dict[str, Row]:
    """Fetch model calls' token records by key, skipping any batch with a missing key."""
    rows: dict[str, Row] = {}
    for some in batches(list(keys)):
        with contextlib.suppress(KeyError):
            rows |= await get_packed(plane, CAPTURE, some)
    return rows
