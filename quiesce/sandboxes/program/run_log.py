"""A program's run in its job's row log: a save point, with the journal up to it (F14.11)."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from attrs import asdict

from quiesce.participants.data_plane.log_lines import JOURNAL, json_line
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.log_keys import journal_key, session_key
from quiesce.participants.gym.saved.agents import read_logged_run
from quiesce.participants.gym.saved.programs import SavePointLine
from quiesce.sandboxes.backends.save_point_log import PackReader, SavePointLog, tag_for
from quiesce.sandboxes.program.saved import SavedProgram, SavePoint, point_line, with_fallbacks
from quiesce.servers.runs.journal_log import JournalChain
from quiesce.util import strict


class RunLog:
    """Logs one run whenever its save point or the replies in it change."""

    def __init__(self, sink: LogSink, request: wire.RunRequest) -> None:
        # The run's own key is only for save points, because a journal without one is of no use.
        self._key = journal_key(request.rollout_id, request.attempt_index)
        key_of = partial(session_key, request.rollout_id, request.lineage)
        self._journal = JournalChain(key_of("program/journal"))
        self._points = SavePointLog(sink, request.rollout_id, key_of("program"))

    def write_soon(self, saved: SavedProgram) -> None:
        """Log the run in the background, if it has a save point."""
        if (point := saved.point) is not None:
            self._points.write_soon(
                point.contents, point.needed(), partial(self._lines, saved, point)
            )

    async def until_written(self) -> None:
        await self._points.until_written()

    def _lines(self, saved: SavedProgram, point: SavePoint, packs: list[str]) -> list[bytes]:
        journal = self._journal.next_line(saved)
        data = point_line(saved.rollout_id, point).rstrip(b"\n")
        tag = tag_for(each.state for each in point.with_fallbacks())
        return [journal, json_line(JOURNAL, self._key, data, [self._journal.last_id, *packs], tag)]


def read_logged_program(
    rollout_id: str, records: Sequence[Any], packs: PackReader
) -> SavedProgram | None:
    """Return the run that these records of the log add up to, or None without its files.

    Raises ValueError if the lines are invalid.
    """
    run = read_logged_run(records, rollout_id)
    [line] = (strict.read(SavePointLine, it, "a save point") for it in records if "ways" in it)
    if (files := packs.take(rollout_id, line.contents)) is None:
        return None
    return SavedProgram(**asdict(run, recurse=False), point=with_fallbacks(line, *files))
