"""Logs a tool whose sessions share their state, which has a boundary only in a save (F14.12)."""

from __future__ import annotations

from collections.abc import Mapping

from quiesce.participants.data_plane.log_lines import JOURNAL, SHARED_STATE, json_line
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.protocol.log_keys import session_key
from quiesce.servers.resource.sessions import Boundary, line_of

ALL_ROLLOUTS = ""


class SharedStateLog:
    """Writes all sessions in each save, and between saves which rollouts use them.

    A restore ignores what such a rollout has logged after its first use.

    Args:
        involves_all: Whether rollouts can pass on what they learn, so that none may continue.
    """

    def __init__(self, sink: LogSink, service: str, *, involves_all: bool) -> None:
        self._sink = sink
        self._service = service
        self._involves_all = involves_all
        self._users = set[str]()  # as logged since the last save

    async def note_use(self, rollout_id: str) -> None:
        """Return once the log says that this rollout, or `ALL_ROLLOUTS`, uses the state."""
        user = ALL_ROLLOUTS if self._involves_all else rollout_id
        if user not in self._users:
            await self._sink.append([_use_line(user)])
            self._users.add(user)

    async def write(self, sessions: Mapping[str, Boundary]) -> None:
        """Log the sessions of a held server. They count only if this save is published."""
        self._users.clear()
        lines = [*map(_use_line, [ALL_ROLLOUTS] if self._involves_all else sessions)]
        for rollout_id, session in sessions.items():
            key = session_key(rollout_id, session.lineage, self._service)
            data = line_of(rollout_id, session, session.requests, 0).rstrip(b"\n")
            lines.append(json_line(JOURNAL, key, data, (), {SHARED_STATE: True}))
        await self._sink.append(lines)


def _use_line(user: str) -> bytes:
    return json_line(SHARED_STATE, user, b"null")
