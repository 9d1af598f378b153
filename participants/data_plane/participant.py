"""The participant that saves the rows of any data plane, and restores them."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, filterfalse, islice
from typing import Any, cast

from attrs import field, frozen

from quiesce.fsm.ports.outcome import Refused, SnapshotRejected
from quiesce.fsm.ports.participant import Attempt, Facts, Participant, Restore
from quiesce.fsm.ports.store import (
    Fence,
    Location,
    PartWriter,
    RestoredRecords,
    SavedPart,
    SavedSnapshot,
)
from quiesce.participants.data_plane.encoding import encode_chunk
from quiesce.participants.data_plane.log_lines import index_name
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.packed import (
    PackedPlane,
    PackedRow,
    chunks_of,
    get_packed,
    pack_row,
    put_packed,
    supports_packed,
)
from quiesce.participants.data_plane.plane import (
    BATCH_ROWS,
    CAPTURE,
    TRAIN,
    DataPlane,
    Tag,
    batches,
)
from quiesce.participants.data_plane.records import (
    TOKENS,
    ChunkReferences,
    RowBackup,
    RowRecord,
    SavedRows,
    TypedRecord,
    encode_record,
    parse_content,
)
from quiesce.participants.data_plane.tokens import Chunk, PrefixTree
from quiesce.util.logs import logger

Versions = Mapping[str, Mapping[str, Hashable]]  # by partition and key

PARTITIONS = TRAIN, CAPTURE
PRECOPY_ROUNDS = 3
FEW_ROWS = 128  # A precopy this small ends before many more rows can arrive.
TRAINING_ROW, CAPTURE_ROW = "training row", "capture row"  # in references between parts
ROW_MISSING = "row_missing"
MAX_NAMES = 100  # the most row names to list in facts and messages
INSPECTED = "(the one inspected)"  # a placeholder, because a part does not know its snapshot's id


_log = logger("quiesce.data_plane")
_MOVED = (
    "Rows were added or deleted while they were being saved. Make sure that every writer stops "
    "during a save, or changes rows only inside barrier.mutation()."
)


def row_missing(partition: str, key: str, wanted_by: str) -> Refused:
    """Return the error for a save or restore that would lose a row."""
    return Refused(
        ROW_MISSING, f"{wanted_by} needs row {key!r}, which is missing from partition {partition!r}"
    )


@frozen
class Listing:
    """The keys that a data plane holds. Each attribute is a mapping by partition.

    Attributes:
        tags: The tag of each committed key.
        half_born: The keys that were never committed.
        versions: The version of each key, if the plane has versions. A version is never newer than
            the key's tag in `tags`.
    """

    tags: Mapping[str, Mapping[str, Tag]]
    half_born: Mapping[str, tuple[str, ...]]
    versions: Versions | None = field(default=None, eq=False, repr=False)

    @property
    def train(self) -> Mapping[str, Tag]:
        """The tags of the committed training rows, by key."""
        return self.tags.get(TRAIN, {})

    @property
    def capture(self) -> Mapping[str, Tag]:
        """The tags of the committed per-call token rows, by key."""
        return self.tags.get(CAPTURE, {})

    def __len__(self) -> int:
        """Return the number of rows in all partitions, including uncommitted ones."""
        return sum(map(len, (*self.tags.values(), *self.half_born.values())))

    def counts(self) -> dict[str, int]:
        """Return the number of training rows and of per-call token rows."""
        return {"train_rows": len(self.train), "capture_rows": len(self.capture)}

    def uncommitted_names(self) -> list[str]:
        """Return at most `MAX_NAMES` uncommitted rows, each as `partition/key`."""
        names = [f"{name}/{key}" for name, keys in self.half_born.items() for key in keys]
        return sorted(names)[:MAX_NAMES]


class DataPlanePart(Participant):
    """The participant that saves the rows of any `DataPlane` as JSONL, and restores them.

    Snapshots store each token once. If the plane has `row_versions`, as `MemoryDataPlane` does,
    rows are written before the pause, and snapshots share those that have not changed.

    A subclass with a better way to store rows overrides `_write`, `_load` and `_list`.

    A save reports the facts `train_rows`, `capture_rows`, `half_born` (at most 100 uncommitted
    rows, as `partition/key`) and `restarts` (rollouts that lack capture rows). A restore reports
    `train_rows`, `capture_rows`, `_train` (tags by key), `_capture` (keys) and, if damage to a row
    log has cost rows, `_damaged` (their keys).

    Args:
        plane: The data plane to save.
    """

    name = "data_plane"
    restore_step = "load_data_plane"
    way_to_empty = "clear them"  # advice for the user, in a warning

    def __init__(self, plane: DataPlane) -> None:
        self.plane = plane
        self._loading: Fence | None = None  # the restore that has begun to fill the plane
        self._backup: RowBackup | None = None
        self._tokens = PrefixTree()  # shares tokens if the plane does not do so itself
        self._references = ChunkReferences()
        self._restored: dict[str, RestoredRecords] = {}
        self._damaged: Mapping[str, Sequence[str]] = {}  # the keys that `_load` has left out

    async def precopy(self, attempt: Attempt) -> None:
        """Write the changed rows before the pause, and repeat that while many are changing."""
        for _ in range(PRECOPY_ROUNDS if self._precopies else 0):
            listing = await self._list()
            async with attempt.precopy_part() as part:
                stale = await self._write_changes(attempt, part, listing, self._read_remaining)
            if stale <= FEW_ROWS:
                break

    async def cut(self, attempt: Attempt) -> Facts:
        """Write the rows to the snapshot, and check that none that a restore needs is missing.

        A missing training row fails the save, because the trainer's next step needs that row too.
        If the tokens of an unfinished rollout's model call are missing, only that rollout is left
        out (S13). Finished rollouts are not checked for per-call tokens, which may be deleted
        already.

        Raises:
            Refused: A training row is missing (`row_missing`), or rows changed while they were
                being written (`moved_during_cut`).
        """
        listing = await self._list()
        incomplete = incomplete_rollouts(
            attempt, named_rows(attempt), listing.train, listing.capture
        )
        if half_born := listing.uncommitted_names():
            _log.warning(
                "These rows were only partly written when the snapshot was taken, so the save "
                "continues without them: %s",
                ", ".join(half_born),
            )
        async with attempt.until_seal(attempt.part()) as part:
            try:
                await self._write(attempt, part, listing)
            except KeyError as error:  # The row was cleared after it was listed.
                raise Refused("moved_during_cut", f"{error.args[0]}. {_MOVED}") from error
            if await self._has_changed(listing):
                raise Refused("moved_during_cut", _MOVED)
        return {**listing.counts(), "half_born": half_born, "restarts": incomplete}

    async def fence(self, restore: Restore) -> None:
        """Warn if a job starts without a snapshot and the plane has rows. They are left as is."""
        if restore.snapshot is None and (present := len(await self._list())):
            _log.warning(
                "This job starts without a snapshot, but the data plane already holds %d rows. The "
                "next restore will delete them. If they are needed, stop this job and give it its "
                "own data plane. Otherwise, %s.",
                present,
                self.way_to_empty,
            )

    async def restore(self, restore: Restore) -> Facts:
        """Replace the rows in the plane with those of the snapshot.

        The existing rows are backed up until a rollback is no longer possible (R9). The Gym servers
        are already paused, so they write no more rows (R4).
        """
        listing = await self._list()
        if present := len(listing):
            _log.warning(
                "The data plane already holds %d rows. The snapshot's rows replace them. A "
                "temporary backup puts them back if the restore fails, and is deleted once it "
                "succeeds.",
                present,
            )
            self._backup = await self._back_up(restore, listing)
            await self._clear_all(listing)
        self._loading, self._references, self._restored = restore.fence, ChunkReferences(), {}
        locations = await self._load(restore) or {}
        listing = await self._list()
        self._note_restored(restore, locations, listing)
        if restore.snapshot is not None:
            self._check_counts(restore.snapshot, listing)
        return {
            **listing.counts(),
            "_train": dict(listing.train),
            "_capture": list(listing.capture),
            **_damage_facts(self._damaged),
        }

    def _check_counts(self, snapshot: SavedSnapshot, loaded: Listing) -> None:
        counts = loaded.counts()
        for partition, keys in self._damaged.items():
            counts[f"{partition}_rows"] += len(keys)
        check_counts(snapshot.id, snapshot.facts.get(self.name, {}), counts)

    async def take_over(self, restore: Restore) -> None:
        """Adopt the rows that another process restored, so that a rollback here deletes them."""
        self._loading = restore.fence

    async def reconcile(self, restore: Restore) -> None:
        """Delete every row that the restored controller does not need, and all uncommitted rows.

        Raises:
            Refused: A row that it needs is missing. The code is `row_missing`.
        """
        decisions = restore.facts["controller"]
        listing = await self._list()
        needed = {
            TRAIN: frozenset(decisions["keep_train"]),
            CAPTURE: frozenset(decisions["keep_capture"]),
        }
        for partition, present in ((TRAIN, listing.train), (CAPTURE, listing.capture)):
            if lost := sorted(needed[partition] - present.keys()):
                raise row_missing(partition, lost[0], "the restored ledger")
        for partition, present in ((TRAIN, listing.train), (CAPTURE, listing.capture)):
            leftover = [key for key in present if key not in needed[partition]]
            await self._clear(partition, [*leftover, *listing.half_born.get(partition, ())])

    async def resume(self, attempt: Attempt | Restore) -> None:
        """Delete the backup of the replaced rows once a restore has taken effect."""
        if isinstance(attempt, Restore) and self._backup is not None:
            self._backup.close()
            self._backup = None

    async def rollback(self, restore: Restore) -> None:
        """Delete the rows that this restore loaded, and put back those that it replaced.

        If the restore was refused before it changed the plane, nothing happens.
        """
        if self._loading == restore.fence:
            await self._clear_all(await self._list())
            self._loading, self._references, self._restored = None, ChunkReferences(), {}
        if self._backup is not None:
            self._backup.rewind()
            while batch := await restore.in_thread(self._backup.read):
                await self._put(restore, *batch)
            self._backup.close()
            self._backup = None

    @classmethod
    def inspect(cls, saved: SavedPart) -> Mapping[str, Any]:
        """Read every record of a saved part, and return the row counts and keys."""
        rows = SavedRows(saved, INSPECTED)
        damaged = rows.damaged()
        train, capture = ([*rows.keys(name), *damaged.get(name, ())] for name in PARTITIONS)
        counts = {"train_rows": len(train), "capture_rows": len(capture)}
        facts = counts | {"_has": has_rows(train, capture)} | _damage_facts(damaged)
        if rows.has(index_name(TRAIN)):
            facts["_journals"] = {line.summary.key for line in rows.log.journals}
            facts["_damaged_journals"] = rows.log.damaged_journals
        return facts

    # -- how rows are saved --------------------------------------------------------------------

    @property
    def _precopies(self) -> bool:
        """Whether to write rows before the pause, which needs row versions to detect changes."""
        return supports_packed(self.plane, "row_versions")

    async def _write(self, attempt: Attempt, part: PartWriter, listing: Listing) -> None:
        """Write the listed rows into the snapshot, except those that are already saved."""
        await self._write_changes(attempt, part, listing, self._read)

    async def _write_changes(
        self,
        attempt: Attempt,
        part: PartWriter,
        listing: Listing,
        read: Callable[[str, Iterable[str]], AsyncIterator[Mapping[str, Any]]],
    ) -> int:
        """Write the unsaved rows and their token ids. Return how many rows needed writing."""
        restored, self._restored = self._restored, {}
        references, due = self._references, 0
        for partition in PARTITIONS:
            tags, versions = (
                listing.tags.get(partition, {}),
                self._versions(attempt, listing, partition),
            )
            keyed = partial(part.keyed, partition, versions, restored.get(partition))
            stale, write = await attempt.in_thread(keyed)
            stale += references.retain(partition, versions).difference(stale)
            due += len(stale)
            async for rows in read(partition, stale):
                written = await attempt.in_thread(partial(self._write_rows, write, rows, tags))
                references.update(partition, written)
        await attempt.in_thread(partial(_write_chunks, part, dict(references.chunks), restored))
        return due

    def _versions(
        self, attempt: Attempt, listing: Listing, partition: str
    ) -> Mapping[str, Hashable]:
        """Return a value for each row's key that shows whether the row changed since the last save.

        A row whose changes cannot be tracked gets a new value, so that it is written again.
        """
        tags = listing.tags.get(partition, {})
        if listing.versions is not None:
            versions = listing.versions.get(partition, {})
        elif partition == CAPTURE:
            # A capture row that a history names never changes again. Any other row may.
            named = named_rows(attempt).values()
            versions = {key: self._references for keys in named for key in keys}
        else:
            versions = {}
        if versions.keys() == tags.keys():
            return versions
        return {key: versions[key] if key in versions else object() for key in tags}

    def _write_rows(
        self, write: Callable[[str, Any], None], rows: Mapping[str, Any], tags: Mapping[str, Tag]
    ) -> dict[str, list[Chunk]]:
        """Pass each encoded row to `write`, and return the blocks of token ids that each uses."""
        chunks = {}
        for key, row in rows.items():
            record = self._to_record(key, tags[key], row)
            write(key, encode_record(record))
            chunks[key] = chunks_of(record.packed)
        return chunks

    async def _load(self, restore: Restore) -> dict[str, dict[str, Location]] | None:
        """Load the snapshot's rows into the data plane, and return where each is in its files.

        The next save uses these locations to avoid writing unchanged rows again.
        """
        saved = SavedRows(restore.saved(), snapshot_id(restore))
        self._damaged = await restore.in_thread(saved.report_damage)
        locations: dict[str, dict[str, Location]] = {partition: {} for partition in PARTITIONS}
        for partition in PARTITIONS:
            located = saved.located(partition)
            while batch := await restore.in_thread(partial(_next_batch, located)):
                records = [record for record, _ in batch]
                await self._put(restore, partition, records)
                locations[partition] |= {record.key: location for record, location in batch}
                self._references.update(
                    partition, {row.key: chunks_of(row.packed) for row in records}
                )
        self._tokens.adopt(self._references.chunks.values())
        # Without a file of token ids, rows hold full prompts, so they are written again.
        return {**locations, TOKENS: saved.chunk_locations} if saved.has(TOKENS) else {}

    def _note_restored(
        self, restore: Restore, locations: Mapping[str, Mapping[str, Location]], listing: Listing
    ) -> None:
        """Remember the restored records, so that the next save can share unchanged ones."""
        if listing.versions is None:
            locations = {name: found for name, found in locations.items() if name == TOKENS}
        for name, found in locations.items():
            versions = (listing.versions or {}).get(name, {})
            records = {key: (versions.get(key), location) for key, location in found.items()}
            self._restored[name] = RestoredRecords(restore.saved(), name, records)

    async def _read(self, partition: str, keys: Iterable[str]) -> AsyncIterator[Mapping[str, Any]]:
        """Yield these rows from the data plane in batches, each a mapping from key to row."""
        for batch in batches(keys):
            yield await get_packed(self.plane, partition, batch)

    async def _read_remaining(
        self, partition: str, keys: Iterable[str]
    ) -> AsyncIterator[Mapping[str, Any]]:
        """Yield these rows in batches, skipping those that are deleted meanwhile."""
        left = dict.fromkeys(keys)
        while left:
            try:
                async for rows in self._read(partition, list(left)):
                    yield rows
                    for key in rows:
                        del left[key]
                return
            except KeyError:
                present, before = await self.plane.keys(partition), len(left)
                left = {key: None for key in left if key in present}
                if len(left) == before:
                    return

    def _to_record(self, key: str, tag: Tag, row: Any) -> RowRecord:
        """Convert a row to the record that is saved."""
        is_packed = supports_packed(self.plane, "get_packed")
        return RowRecord.of(key, tag, row if is_packed else pack_row(row, self._tokens))

    async def _put(self, restore: Restore, partition: str, records: Sequence[RowRecord]) -> None:
        """Load saved rows into the data plane. Raise `SnapshotRejected` if one is invalid."""
        try:
            for tag, rows in (await restore.in_thread(partial(_by_tag, records))).items():
                await self._put_rows(partition, rows, json.loads(tag))
        except ValueError as error:  # It was saved from a plane that accepts more types of value.
            where = f"{partition}.jsonl"
            raise SnapshotRejected(snapshot_id(restore), where, str(error)) from error

    async def _put_rows(self, partition: str, rows: Mapping[str, PackedRow], tag: Tag) -> None:
        await put_packed(self.plane, partition, rows, tag)

    async def _list(self) -> Listing:
        """Return the keys, tags and versions of all rows in the plane, and the uncommitted keys."""
        versions = await self._row_versions()
        return Listing(
            tags={name: await self.plane.keys(name) for name in PARTITIONS},
            half_born={name: tuple(await self.plane.half_born(name)) for name in PARTITIONS},
            versions=versions,
        )

    async def _row_versions(self) -> Versions | None:
        """Return each row's version by partition and key, or None if the plane tracks none."""
        if not supports_packed(self.plane, "row_versions"):
            return None
        plane = cast("PackedPlane", self.plane)
        return {name: await plane.row_versions(name) for name in PARTITIONS}

    async def _has_changed(self, listing: Listing) -> bool:
        """Return whether rows have changed since this listing.

        Comparing versions, where that is possible, is much faster than listing the rows again.
        """
        is_cheap = type(self.plane) is MemoryDataPlane and listing.versions is not None
        if is_cheap and listing.versions == await self._row_versions():
            return False
        return not _same(listing, await self._list())

    async def _back_up(self, restore: Restore, listing: Listing) -> RowBackup:
        """Back up the listed rows in a temporary file."""
        backup = RowBackup()

        def write(partition: str, rows: Mapping[str, Any], tags: Mapping[str, Tag]) -> None:
            backup.write(
                partition, [self._to_record(key, tags[key], row) for key, row in rows.items()]
            )

        for partition, tags in listing.tags.items():
            async for rows in self._read(partition, tags):
                await restore.in_thread(partial(write, partition, rows, tags))
        return backup

    async def _clear_all(self, listing: Listing) -> None:
        """Delete all listed rows from the plane, including uncommitted ones."""
        for by_partition in (listing.tags, listing.half_born):
            for partition, keys in by_partition.items():
                await self._clear(partition, keys)

    async def _clear(self, partition: str, keys: Iterable[str]) -> None:
        """Delete these rows from the plane, in batches."""
        for batch in batches(keys):
            await self.plane.clear(partition, batch)


def _damage_facts(damaged: Mapping[str, Sequence[str]]) -> dict[str, Any]:
    keys = list(chain.from_iterable(damaged.values()))
    return {"_damaged": keys} if keys else {}


def named_rows(attempt: Attempt) -> Mapping[str, Sequence[str]]:
    """Return the keys of the capture rows that the servers have saved for each rollout."""
    named: Mapping[str, Sequence[str]] = attempt.facts.get("gym", {}).get("_rows", {})
    return named


def check_training_rows(attempt: Attempt, train: Mapping[str, object]) -> None:
    """Raise `Refused` if a finished rollout lacks its training row."""
    needed = attempt.facts.get("controller", {}).get("_train", ())
    if lost := list(filterfalse(train.__contains__, needed)):
        raise row_missing(TRAIN, lost[0], "the ledger")


def incomplete_rollouts(
    attempt: Attempt,
    named: Mapping[str, Sequence[str]],
    train: Mapping[str, object],
    capture: Mapping[str, object],
) -> dict[str, str]:
    """Return the unfinished rollouts in `named` that lack a row.

    Raises:
        Refused: A finished rollout lacks its training row.
    """
    check_training_rows(attempt, train)
    ledger = attempt.facts.get("controller", {})
    if all(map(capture.__contains__, chain.from_iterable(named.values()))):
        return {}
    sealed = frozenset(ledger.get("_settled", ()))
    unfinished = ledger.get("_open", named)  # A server may not know of a drop yet.
    return {
        rollout: ROW_MISSING
        for rollout, rows in named.items()
        if rollout in unfinished and rollout not in sealed
        if not capture.keys() >= set(rows)
    }


def _same(first: Listing, second: Listing) -> bool:
    """Compare two listings, and fall back on their `repr` if `==` does not find them equal.

    A tag may hold NaN, which is not equal to itself, or an array, which has no truth value.
    """
    try:
        if first == second:
            return True
    except (ValueError, RuntimeError):
        pass
    return repr(first) == repr(second)


def snapshot_id(restore: Restore) -> str:
    """Return the id of the snapshot that is being restored, or "(none)"."""
    return restore.snapshot.id if restore.snapshot else "(none)"


def check_counts(snapshot: str, expected: Mapping[str, Any], found: Mapping[str, Any]) -> None:
    """Raise `SnapshotRejected` if the row counts in `found` differ from the manifest's."""
    for name in ("train_rows", "capture_rows"):
        if name in expected and expected[name] != found.get(name):
            why = f"found {found.get(name)} {name}, but the manifest lists {expected[name]}"
            raise SnapshotRejected(snapshot, DataPlanePart.name, why)


def has_rows(train: Iterable[str], capture: Iterable[str]) -> dict[str, list[str]]:
    """Return the keys of the saved training rows and per-call token rows, by kind of row.

    `quiesce verify` uses this to check that the rows which other participants need exist.
    """
    return {TRAINING_ROW: list(train), CAPTURE_ROW: list(capture)}


def _write_chunks(
    part: PartWriter, chunks: Mapping[str, Chunk], restored: Mapping[str, RestoredRecords]
) -> None:
    """Write the shared blocks of token ids that the snapshot does not have yet."""
    # A chunk's id is a digest of its content, so it needs no version.
    stale, write = part.keyed(TOKENS, dict.fromkeys(chunks), restored.get(TOKENS))
    for chunk_id in stale:
        write(chunk_id, encode_chunk(chunks[chunk_id]))


def _next_batch[T](records: Iterator[T]) -> list[T]:
    """Take up to `BATCH_ROWS` records from the iterator. The list is empty at its end."""
    return list(islice(records, BATCH_ROWS))


def _by_tag(records: Iterable[RowRecord]) -> dict[str, dict[str, PackedRow]]:
    """Group rows by tag, with one group per put. Raise ValueError if one is not plain data."""
    by_tag: dict[str, dict[str, PackedRow]] = {}
    for record in records:
        if isinstance(record, TypedRecord) and record.pickled:
            raise ValueError(f"row {record.key!r} holds objects that only TransferQueue can store")
        _, row = parse_content(record)
        by_tag.setdefault(record.tag, {})[record.key] = row
    return by_tag
