"""Reads the journals of finished rollouts back from a job's archive, to replay them."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Callable, Collection, Container, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from quiesce.participants.controller.ledger import LedgerEntry
from quiesce.participants.histories.archive_format import Depth, decode_line, is_signed
from quiesce.participants.histories.history import NO_JOURNAL, History
from quiesce.query import archive_files
from quiesce.query.archive_files import ArchivedLine
from quiesce.servers.http.limits import CALL_BYTES
from quiesce.storage.journal.records import encode_journal
from quiesce.util.jsontext import digest_of

MAX_BYTES = CALL_BYTES // 2  # They travel in one request.


class FinishedJournals:
    """An index of an archive folder, which is built on demand, beginning with the newest file.

    A journal can run code, so with a `root_key` it ignores the lines that this has not signed.
    """

    def __init__(self, folder: Path, root_key: bytes | None) -> None:
        self._folder = folder
        self._root_key = root_key
        self._lock = threading.Lock()
        self._indexed_bytes: dict[Path, int] = {}
        self._lines: dict[Path, dict[tuple[str, int], ArchivedLine]] = {}

    def read(self, entries: Sequence[LedgerEntry], in_ledger: Container[str]) -> dict[str, Any]:
        """Return the encoded journals that are intact and fit, by rollout. It blocks."""
        journals = {}
        room_bytes = MAX_BYTES
        with self._lock, contextlib.suppress(OSError):
            for entry, line in self._find(entries, in_ledger):
                if (history := self._history_in(line, entry, "journal")) is not None:
                    text = json.dumps(encode_journal(history.journal))
                    if (room_bytes := room_bytes - len(text)) < 0:
                        break
                    journals[entry.rollout_id] = json.loads(text)
        return journals

    def history_of(
        self, entry: LedgerEntry, in_ledger: Container[str], depth: Depth
    ) -> History | None:
        """Return a rollout's history, if it is intact. It blocks."""
        with self._lock, contextlib.suppress(OSError):
            for _, line in self._find([entry], in_ledger):
                return self._history_in(line, entry, depth)
        return None

    def newest(
        self, rollout_ids: Collection[str], is_wanted: Callable[[History], bool]
    ) -> dict[str, History]:
        """Return the newest wanted history of each of these rollouts that has one. It blocks."""
        found: dict[str, History] = {}
        with contextlib.suppress(OSError):
            for file in reversed(archive_files.files_in(self._folder)):
                with file.open("rb") as opened:
                    lines = archive_files.parse_lines(opened, file, lambda _: None)
                    own = [line for line in lines if line.head.rollout_id in rollout_ids]
                for history in filter(None, map(self._decode, reversed(own))):
                    if is_wanted(history):
                        found.setdefault(history.rollout_id, history)
                if len(found) == len(rollout_ids):
                    break
        return found

    def oldest(self, count: int) -> Iterator[History]:
        """Yield the intact histories among the archive's first lines. It blocks."""
        with contextlib.suppress(OSError):
            files = archive_files.files_in(self._folder)
            lines = (line for it in files for line in archive_files.lines_in(it, lambda _: None))
            yield from filter(None, map(self._decode, islice(lines, count)))

    def _find(
        self, entries: Sequence[LedgerEntry], in_ledger: Container[str]
    ) -> Iterator[tuple[LedgerEntry, ArchivedLine]]:
        wanted = {(entry.rollout_id, entry.attempt_index): entry for entry in entries}
        for file in reversed(archive_files.files_in(self._folder)):
            if not wanted:
                return
            lines = self._index(file, in_ledger)
            for run in [run for run in wanted if run in lines]:
                yield wanted.pop(run), lines[run]

    def _index(self, file: Path, in_ledger: Container[str]) -> dict[tuple[str, int], ArchivedLine]:
        lines = {run: it for run, it in self._lines.get(file, {}).items() if run[0] in in_ledger}
        self._lines[file] = lines
        start = self._indexed_bytes.get(file, 0)
        with contextlib.suppress(FileNotFoundError), file.open("rb") as opened:
            opened.seek(start)
            for line in archive_files.parse_lines(opened, file, lambda _: None):
                offset = start + line.offset
                self._indexed_bytes[file] = offset + line.size_bytes
                if line.head.rollout_id in in_ledger:
                    lines[line.head.rollout_id, line.head.run] = line._replace(offset=offset)
        return lines

    def _history_in(self, line: ArchivedLine, entry: LedgerEntry, depth: Depth) -> History | None:
        history = self._decode(line, depth)
        return history if history and result_digest_of(history) == entry.result_digest else None

    def _decode(self, line: ArchivedLine, depth: Depth = "journal") -> History | None:
        data, source = archive_files.read_line(line)
        if self._root_key is not None and not is_signed(data, self._root_key):
            return None
        try:
            history = decode_line(data, source, depth).history
        except ValueError:
            return None
        return history if history.journal != NO_JOURNAL else None


def result_digest_of(history: History) -> str:
    return digest_of({"result": history.result, "error": history.error})
