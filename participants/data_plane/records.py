"""The serialized form of rows, in a snapshot and in the temporary backup of a restore."""

from __future__ import annotations

import contextlib
import json
import tempfile
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import filterfalse
from typing import Any, cast

from attrs import field, fields, frozen

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import Location, SavedPart
from quiesce.participants.data_plane import encoding
from quiesce.participants.data_plane.log_lines import index_name
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.data_plane.plane import TRAIN, Tag
from quiesce.participants.data_plane.saved_log import SavedRowLog, rows_in
from quiesce.participants.data_plane.tokens import Chunk
from quiesce.storage.parts.part import SavedFolder, has_records, reject
from quiesce.storage.upgrade.files import RowLog, row_log
from quiesce.util.jsontext import loads
from quiesce.util.logs import logger
from quiesce.util.strict import BadInput, read

_log = logger("quiesce.data_plane")

TOKENS = "tokens"  # the name of the records that hold the chunks
_PACKED = "packed"


@frozen
class RowRecord:
    """One saved row.

    Attributes:
        tag: The tag as a JSON string.
        row: The row as a JSON string, because a logprob may be -Infinity, which strict JSON lacks.
        packed: The columns that are arrays or token spans. They are null in `row`.
    """

    key: str
    tag: str
    row: str
    packed: dict[str, Any] = field(factory=dict, kw_only=True)

    @staticmethod
    def of(key: str, tag: Tag, row: PackedRow) -> RowRecord:
        """Build the saved form of a row, with its tag and plain columns as JSON text."""
        plain, packed = encoding.split_row(row)
        return RowRecord(key, json.dumps(dict(tag)), json.dumps(plain), packed=packed)


@frozen
class TypedRecord(RowRecord):
    """A saved row with the extra information that restores values other than plain data.

    Attributes:
        kinds: The type of each column whose type cannot be inferred from `row`.
        others: The columns that other code wrote directly, bypassing the data plane.
        pickled: The columns and tag entries that JSON cannot represent, as a base64 pickle.
    """

    kinds: dict[str, str]
    others: list[str]
    pickled: str


class SavedRows:
    """Reads the rows in a snapshot. Its methods raise `SnapshotRejected` for invalid files."""

    def __init__(self, saved: SavedPart, snapshot: str) -> None:
        self.saved, self._snapshot = saved, snapshot
        self.chunk_locations: dict[str, Location] = {}

    def has(self, name: str) -> bool:
        """Return whether the snapshot has a data plane file with this name, such as a partition."""
        return has_records(self.saved, name)

    @property
    def is_logged(self) -> bool:
        """Whether the rows are in segments of a row log (F12)."""
        return self._open_log is not None

    @cached_property
    def _open_log(self) -> Callable[[], RowLog] | None:
        present = (lambda: self.log) if self.has(index_name(TRAIN)) else None
        return row_log(cast("SavedFolder", self.saved), self.has, present)

    @cached_property
    def log(self) -> SavedRowLog:
        """The snapshot's row log. The first access reads all of it."""
        with self._reading_log():
            return SavedRowLog(cast("SavedFolder", self.saved))

    def damaged(self) -> Mapping[str, Sequence[str]]:
        """Return the keys of the rows that all other methods leave out, by partition (F12.5)."""
        return self.log.damaged if self.has(index_name(TRAIN)) else {}

    def report_damage(self) -> Mapping[str, Sequence[str]]:
        """Return `damaged()`, and warn of any damage, even if it has hit no row."""
        if damaged := self.damaged():
            files = [segment.file.path for segment in self.log.segments if segment.is_damaged]
            if (count := sum(map(len, damaged.values())) + self.log.damaged_journals) or files:
                _log.warning(
                    "%s is damaged in %s, which costs %d of its rows. Any rollout that needs one "
                    "starts over, and all other rows are verified. Check the disk.",
                    self._snapshot,
                    ", ".join(files) or "its row log",
                    count,
                )
        return damaged

    def _logged(self, log: RowLog, partition: str) -> Iterator[tuple[RowRecord, Location]]:
        with self._reading_log():
            for key, tag, row, location in rows_in(log, partition):
                yield RowRecord.of(key, loads(tag), row), location

    @contextlib.contextmanager
    def _reading_log(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            reject(self._snapshot, "its row log", error)
        except (KeyError, TypeError, ValueError) as error:
            raise SnapshotRejected(self._snapshot, "its row log", repr(error)) from error

    def records(self, partition: str) -> Iterator[RowRecord]:
        """Yield each saved row of a partition."""
        return (record for record, _ in self.located(partition))

    def located(self, partition: str) -> Iterator[tuple[RowRecord, Location]]:
        """Yield each record of a partition, with its location in the snapshot's files."""
        if self._open_log is not None:
            yield from self._logged(self._open_log(), partition)
            return
        for number, (data, location) in enumerate(self.saved.located(partition), 1):
            what = f"{partition}.jsonl, line {number}"
            chunks = self._chunks if isinstance(data, dict) and _PACKED in data else {}
            yield _parse_record(data, chunks, what, self._snapshot), location

    def keys(self, partition: str) -> list[str]:
        """Parse every record and return the keys. Validating the values is left to the plane."""
        keys = list[str]()
        for record in self.records(partition):
            try:
                parse_content(record)
            except ValueError as error:
                raise SnapshotRejected(self._snapshot, f"{partition}.jsonl", str(error)) from error
            keys.append(record.key)
        return keys

    @cached_property
    def _chunks(self) -> dict[str, Chunk]:
        """The saved blocks of token ids, by id. Reading them also fills `chunk_locations`."""

        def records() -> Iterator[Any]:
            """Yield each saved chunk, and note where it is stored."""
            for data, location in self.saved.located(TOKENS):
                yield data
                self.chunk_locations[data["id"]] = location  # It has been validated by now.

        try:
            return encoding.decode_chunks(records())
        except ValueError as error:
            raise SnapshotRejected(self._snapshot, f"{TOKENS}.jsonl", str(error)) from error


class RowBackup:
    """A temporary file with the rows that a restore replaces, so that a rollback can return them.

    Uncommitted rows are not backed up, because they are never read.
    """

    def __init__(self) -> None:
        self._file = tempfile.TemporaryFile("w+", encoding="utf-8")  # noqa: SIM115  closed by close()
        self._chunks: dict[str, Chunk] = {}

    def write(self, partition: str, records: list[RowRecord]) -> None:
        """Append one batch of a partition's rows to the backup file."""
        for record in records:
            encoding.collect_chunks(record.packed, self._chunks)
        self._file.write(json.dumps([partition, list(map(encode_record, records))]) + "\n")

    def rewind(self) -> None:
        """Make `read` start again from the first batch."""
        self._file.seek(0)

    def read(self) -> tuple[str, list[RowRecord]] | None:
        """Return the next batch as its partition and records, or None at the end of the file."""
        if not (line := self._file.readline()):
            return None
        partition, records = json.loads(line)
        return partition, [
            _parse_record(data, self._chunks, "a backed-up row", "(none)") for data in records
        ]

    def close(self) -> None:
        """Close the backup file, which deletes it."""
        self._file.close()

    __del__ = close  # If another process finishes the restore, no hook closes the file here (R8).


def encode_record(record: RowRecord) -> dict[str, Any]:
    """Convert a saved row to the dict that is written as one line of a snapshot's file."""
    data = {attribute.name: getattr(record, attribute.name) for attribute in fields(type(record))}
    if packed := data.pop(_PACKED):
        data[_PACKED] = encoding.encode_columns(packed)
    return data


def parse_content(record: RowRecord) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the record's tag and packed row. Raise ValueError if either is malformed."""
    tag, row = loads(record.tag), loads(record.row)
    if not isinstance(tag, dict) or not isinstance(row, dict):
        raise ValueError(f"row {record.key!r} and its tag must both be JSON objects")
    return tag, row | record.packed


def _parse_record(data: Any, chunks: Mapping[str, Chunk], what: str, snapshot: str) -> RowRecord:
    """Parse one saved row, or raise `SnapshotRejected`. `what` names it in the error."""
    if not isinstance(data, dict):
        return read_saved(RowRecord, data, what, snapshot)
    packed, data[_PACKED] = data.get(_PACKED), {}
    record = read_saved(TypedRecord if "kinds" in data else RowRecord, data, what, snapshot)
    try:
        record.packed.update({} if packed is None else encoding.decode_columns(packed, chunks))
    except ValueError as error:
        raise SnapshotRejected(snapshot, what, str(error)) from error
    return record


def read_saved[T](kind: type[T], data: Any, what: str, snapshot: str) -> T:
    """Parse saved data strictly. Raise `SnapshotRejected`, naming every invalid key."""
    try:
        return read(kind, data, what)
    except BadInput as error:
        raise SnapshotRejected(snapshot, what, "; ".join(error.problems)) from None


class ChunkReferences:
    """Counts rows' references to blocks of token ids (chunks), so a save need not scan all rows.

    Attributes:
        chunks: The chunks that rows refer to, and their ancestors, by id.
    """

    def __init__(self) -> None:
        self.chunks: dict[str, Chunk] = {}
        self._counts = Counter[str]()
        self._of_rows = defaultdict[str, dict[str, Sequence[Chunk]]](dict)

    def update(self, partition: str, rows: Mapping[str, Sequence[Chunk]]) -> None:
        """Record the chunks that these rows refer to, in place of their earlier ones."""
        references = self._of_rows[partition]
        for key, chunks in rows.items():
            for chunk in chunks:
                self._acquire(chunk)
            for chunk in references.get(key, ()):
                self._release(chunk)
            references[key] = chunks

    def retain(self, partition: str, present: Mapping[str, object]) -> set[str]:
        """Release the token blocks of the partition's rows whose keys are not in `present`.

        Returns:
            The keys in `present` whose blocks have not been recorded yet.
        """
        references = self._of_rows[partition]
        for key in list(filterfalse(present.__contains__, references)):
            for chunk in references.pop(key):
                self._release(chunk)
        if len(references) == len(present):
            return set()
        return set(filterfalse(references.__contains__, present))

    def _acquire(self, chunk: Chunk | None) -> None:
        """Add a reference to a block of token ids, and to its parent if the block is new."""
        while chunk is not None:
            self._counts[chunk.id] += 1
            if chunk.id in self.chunks:
                return
            self.chunks[chunk.id], chunk = chunk, chunk.parent

    def _release(self, chunk: Chunk | None) -> None:
        """Drop a reference to a chunk, and forget it and any ancestors that become unused."""
        while chunk is not None:
            self._counts[chunk.id] -= 1
            if self._counts[chunk.id]:
                return
            del self._counts[chunk.id], self.chunks[chunk.id]
            chunk = chunk.parent
