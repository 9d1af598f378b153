"""A `DataPlane` built on TransferQueue's key-value calls.

A put consists of four calls, and the last one writes the tag. The tag is therefore the commit mark.
A key without one is uncommitted ("half-born"), because its writer died or is still writing.

TransferQueue's calls have no timeout, so they hang if its controller is dead. They also serialize
data on the event loop that awaits them. This module therefore runs them on a separate loop in a
daemon thread, each with a timeout.
"""

from __future__ import annotations

import asyncio
import pickle
import threading
from collections.abc import (
    AsyncIterator,
    Callable,
    Container,
    Coroutine,
    Hashable,
    Iterable,
    Mapping,
    Sequence,
)
from functools import partial
from typing import Any

import transfer_queue as tq
import zmq
from omegaconf import OmegaConf
from tensordict import TensorDict
from transfer_queue.interface import _maybe_create_tq_client
from transfer_queue.storage.simple_storage import StorageKeyNotFoundError

from quiesce.participants.data_plane.packed import (
    PackedRow,
    SharedPrefix,
    check_packed,
    supports_packed,
    unpack_row,
)
from quiesce.participants.data_plane.participant import Listing
from quiesce.participants.data_plane.plane import (
    CAPTURE,
    TRAIN,
    CaptureSink,
    Row,
    Tag,
    batches,
    check_row,
)
from quiesce.participants.transfer_queue import calls, cells, columns, writers
from quiesce.participants.transfer_queue.columns import (
    OBJECT,
    PACKED_SHAPE,
    RowGroup,
    Shape,
    Stored,
)
from quiesce.participants.transfer_queue.contents import Topology
from quiesce.participants.transfer_queue.packed_rows import PackedRows, TaggedRows

HEALTH_CHECK_S = 5.0  # the timeout and interval for checking that a process is alive
RESTART_ADVICE = (
    "call quiesce.transfer_queue.stop(plane), then start() and restore() as after a crash"
)


class TransferQueuePlane:
    """A `DataPlane` that stores rows in a running TransferQueue. Get one from `start` or `connect`.

    Capture rows are packed, so that each token is stored once, and only a plane can read them.
    `put_rows` and `put_batch` write plain columns, which TransferQueue's own API can read too.

    After a TimeoutError, the effect of the call is unknown. Repeating a put is safe, because it
    uses the same key. Overwriting a row is not atomic. Until the new tag is written, the new
    columns appear under the old tag.

    Args:
        topology: The configuration of the running TransferQueue.
        timeout_s: The timeout of each call.
        pack_training_rows: Whether the controller's training rows are packed instead of plain.
    """

    def __init__(
        self, topology: Topology, timeout_s: float = 60.0, *, pack_training_rows: bool = False
    ) -> None:
        self.topology, self.pack_training_rows = topology, pack_training_rows
        self._timeout_s = timeout_s
        self._kinds: dict[str, dict[str, str]] = {}
        self._packed = PackedRows(timeout_s)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(
            target=_serve, args=(self._loop,), name="quiesce-transfer-queue", daemon=True
        )
        self._thread.start()

    def close(self) -> None:
        """Stop the plane's thread and cancel its calls. TransferQueue runs on until `stop`."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()

    @property
    def _sink_factory(self) -> Callable[[str], CaptureSink]:
        """How a job's policy servers write to this queue."""
        client, backend = tq.get_client(), self.topology.backend
        addresses = OmegaConf.create(
            {
                "controller": {"zmq_info": calls.controller_info()},
                "backend": {"storage_backend": backend, backend: client.storage_manager.config},
            },
            flags={"allow_objects": True},
        )
        connect = partial(_connect_without_ray, addresses, self.topology, self._timeout_s)
        return partial(writers.open_sink, pickle.dumps(connect))

    # -- DataPlane -----------------------------------------------------------------------------

    async def put(self, key: str, row: Row) -> None:
        """Store the token row of one model call."""
        check_row(key, row)
        if supports_packed(self, "put_capture"):
            await self.put_capture(key, row, None)
        else:  # A subclass that overrides `put_rows` sees every row.
            await self.put_rows(CAPTURE, {key: row}, {})

    async def put_rows(self, partition: str, rows: Mapping[str, Row], tag: Tag) -> None:
        """Validate these rows, and store them as ordinary columns with `tag` as their metadata."""
        for key, row in rows.items():
            check_row(key, row)
        await self._put_plain(partition, {key: (tag, row) for key, row in rows.items()})

    async def put_batch(
        self, partition: str, keys: Sequence[str], batch: TensorDict, tags: Sequence[Tag]
    ) -> None:
        """Store a trainer's TensorDict. Dense columns of any size are converted to jagged ones.

        Args:
            partition: Where to store the rows.
            keys: The key of each row.
            batch: The rows. Its first dimension must be `len(keys)`.
            tags: The tag of each row.

        Raises:
            ValueError: The sizes differ, or a column has a different dtype than in earlier rows.
        """
        if len(tags) != len(keys):
            raise ValueError(f"{len(tags)} tags for {len(keys)} keys. Pass one tag for each key.")
        groups = columns.pack_batch(keys, batch, self._kinds.setdefault(partition, {}))
        await self._put(partition, groups, tags, keys)

    async def get_rows(self, partition: str, keys: Iterable[str]) -> dict[str, dict[str, Any]]:
        """Return these rows by key, as plain data. Raise KeyError if one is missing."""
        return {key: unpack_row(row) for key, row in (await self._rows(partition, keys)).items()}

    async def keys(self, partition: str) -> dict[str, dict[str, Any]]:
        """Return the committed keys, each with its tag."""
        tags = (await self.listing(partition)).tags.get(partition, {})
        return {key: dict(tag) for key, tag in tags.items()}

    async def half_born(self, partition: str) -> list[str]:
        """Return the keys of the rows that are uncommitted or unreadable."""
        return [*(await self.listing(partition)).half_born.get(partition, ())]

    async def clear(self, partition: str, keys: Iterable[str]) -> None:
        """Delete these rows, and the unused token chunks once enough have piled up."""
        for batch in batches(keys):
            await self._call("clear rows", self._packed.clear(partition, batch))
        if self._packed.is_sweep_due:
            await self.sweep()

    async def listing(self, partition: str | None = None) -> Listing:
        """List the keys of one partition, or of all of them. Only packed rows have versions."""
        listed = await self._call("list keys", _list_stored_tags(partition))
        tags, half_born, versions = {}, {}, {}
        for name, stored in listed.items():
            tags[name], half_born[name], versions[name] = _classify_tags(
                stored, self._packed.unreadable
            )
        return Listing(tags, half_born, versions)

    # -- packed rows ---------------------------------------------------------------------------

    async def put_capture(self, key: str, row: PackedRow, base: SharedPrefix | None) -> None:
        """Store one model call's token row like `put`, but accept compact arrays for lists."""
        await self._put_checked(CAPTURE, {key: row}, {}, base.key if base else None)

    async def put_packed(self, partition: str, rows: Mapping[str, PackedRow], tag: Tag) -> None:
        """Store rows like `put_rows`, but accept compact arrays in place of lists."""
        await self._put_checked(partition, rows, tag, None)

    async def get_packed(self, partition: str, keys: Iterable[str]) -> dict[str, PackedRow]:
        """Return rows like `get_rows`, except that lists of numbers may be compact arrays."""
        return await self._rows(partition, keys)

    async def sweep(self) -> None:
        """Delete the tokens that no row refers to. `clear` calls this once enough have piled up."""
        await self._call("delete unused tokens", self._packed.sweep())

    def packs(self, partition: str) -> bool:
        """Return whether `put_packed` stores each row of this partition as one encoded value."""
        return partition == CAPTURE or (partition == TRAIN and self.pack_training_rows)

    # -- rows as they are, and their servers ---------------------------------------------------

    async def stored(self, partition: str, keys: Iterable[str]) -> AsyncIterator[dict[str, Stored]]:
        """Yield rows in batches, with TransferQueue's own types and any columns that others added.

        Raises:
            KeyError: A row is missing.
        """
        async for rows in self.export_rows(partition, keys):
            yield {
                key: row if isinstance(row, Stored) else columns.expanded(key, row)
                for key, row in rows.items()
            }

    async def export_rows(
        self, partition: str, keys: Iterable[str], *, missing_ok: bool = False
    ) -> AsyncIterator[dict[str, Stored | PackedRow]]:
        """Yield rows like `stored`, but leave a row packed unless other code added a column to it.

        Args:
            partition: Where the rows are.
            keys: The rows to read.
            missing_ok: Whether to skip the rows that are not found, instead of raising KeyError.
        """
        plain = None
        for batch in batches(dict.fromkeys(keys)):
            found, packed = await self._call("get rows", self._packed.read(partition, batch))
            if plain is None:
                plain = await self._call("find columns", calls.plain_columns(partition))
            indexes, rows = found.indexes, dict[str, Stored | PackedRow](packed)
            groups: dict[tuple[Shape, tuple[str, ...]], list[str]] = {}
            for key, shape in _shapes(
                partition, batch, found, packed, missing_ok=missing_ok
            ).items():
                names = tuple(plain.get(indexes[key], ()))
                if key not in packed or names:
                    groups.setdefault((shape or (), names), []).append(key)
            for (shape, names), group in groups.items():
                for key, row in (await self._stored(partition, group, shape, names)).items():
                    rows[key] = _merged(key, packed[key], row) if key in packed else row
            yield rows

    async def import_packed(self, partition: str, rows: TaggedRows) -> None:
        """Store the packed rows that `export_rows` returned, each with its tag."""
        kinds, normalized = self._kinds.setdefault(partition, {}), {}
        for key, (tag, row) in rows.items():
            own: dict[str, str] = {}  # Rows from different planes may have different column types.
            normalized[key] = tag, columns.normalized({key: row}, own)[key]
            kinds |= own
        await self._put_packed(partition, normalized, None)

    async def keys_with_plain_columns(self, partition: str) -> set[str]:
        """Return the keys of the rows that other code can change without changing their tags."""
        if not (plain := await self._call("find columns", calls.plain_columns(partition))):
            return set()
        keys = tq.get_client().async_kv_retrieve_keys(list(plain), partition)
        return set(await self._call("find rows", keys))

    async def put_stored(self, partition: str, rows: Mapping[str, tuple[Tag, Stored]]) -> None:
        """Store the rows that `stored` returned, each with its tag."""
        kinds = self._kinds.setdefault(partition, {})
        by_foreign_columns: dict[frozenset[str], dict[str, Mapping[str, Any]]] = {}
        for key, (_, row) in rows.items():
            by_foreign_columns.setdefault(row.others, {})[key] = row.cells
        for others, batch in by_foreign_columns.items():
            for group in columns.grouped(batch):
                ours = tuple(column for column in group.shape if column[0] not in others)
                kinds |= columns.types_of(ours)
                tags = [rows[key][0] for key in group.keys]
                marks = (
                    [columns.tag_of(ours, tag) for tag in tags] if ours else list(map(dict, tags))
                )
                put = tq.async_kv_batch_put(group.keys, partition, fields=group.fields, tags=marks)
                await self._call("put rows", put)

    async def serve_again(self) -> None:
        """Reset the read cursors of all partitions, so that consumers get every row again."""
        client = tq.get_client()
        for partition in await self._call("list partitions", client.async_get_partition_list()):
            if not await self._call("reset cursors", client.async_reset_consumption(partition)):
                raise OSError(
                    f"TransferQueue did not reset the read cursors of partition {partition!r}, so "
                    "consumers may not get its rows again"
                )

    async def unreadable(self) -> list[str]:
        """Describe the columns that TransferQueue could save in a checkpoint but not load again."""
        client, found = tq.get_client(), list[str]()
        for partition in await self._call("list partitions", client.async_get_partition_list()):
            for name, field in (await self._call("find columns", calls.schema(partition))).items():
                if field.get("dtype") in columns.UNREADABLE:
                    found.append(f"{name!r} of partition {partition!r} ({field['dtype']})")
        return found

    async def gone(self) -> list[str]:
        """Return the name and address of each TransferQueue process that accepts no connection.

        A process that is only busy still accepts one.
        """
        client = tq.get_client()
        units: Mapping[str, Any] = getattr(client.storage_manager, "get_zmq_server_info", dict)()
        servers = [("the controller", calls.controller_info(), "request_handle_socket")]
        servers += [
            (f"storage unit {name}", info, "put_get_socket") for name, info in units.items()
        ]
        probes = [_accepts_connection(info.ip, info.ports[port]) for _, info, port in servers]
        return [
            f"{name} at {info.ip}:{info.ports[port]}"
            for (name, info, port), is_alive in zip(
                servers, await asyncio.gather(*probes), strict=True
            )
            if not is_alive
        ]

    async def _stored(
        self, partition: str, keys: list[str], shape: Shape, names: tuple[str, ...]
    ) -> dict[str, Stored]:
        """Read the columns `names` of rows that share one shape, keeping TransferQueue's types."""
        ours = dict(shape)
        others = frozenset(names) - ours.keys()
        empty = {name: columns.EMPTY for name, kind in shape if kind == columns.NOTHING}
        read: dict[str, list[Any]] = {}
        if names:
            batch = await self._batch(partition, keys, list(names))
            read = {name: columns.cells_of(batch.get(name)) for name in names}
        return {
            key: Stored({name: column[i] for name, column in read.items()} | empty, others)
            for i, key in enumerate(keys)
        }

    # -- calls ---------------------------------------------------------------------------------

    async def _put_checked(
        self, partition: str, rows: Mapping[str, PackedRow], tag: Tag, base_key: str | None
    ) -> None:
        """Validate and store rows. `base_key` names an earlier row whose tokens they may share."""
        for key, row in rows.items():
            check_packed(key, row)
        rows = columns.normalized(rows, self._kinds.setdefault(partition, {}))
        put = {key: (tag, row) for key, row in rows.items()}
        if self.packs(partition):
            await self._put_packed(partition, put, base_key)
        else:
            await self._put_plain(partition, put)

    async def _put_packed(self, partition: str, rows: TaggedRows, base_key: str | None) -> None:
        """Store each row as one encoded value, unless its key already has ordinary columns."""
        for batch in batches(rows):
            put = self._packed.put(partition, {key: rows[key] for key in batch}, base_key)
            if refused := await self._call("put rows", put):
                await self._put_plain(
                    partition, {key: rows[key] for key in batch if key in refused}
                )

    async def _put_plain(self, partition: str, rows: TaggedRows) -> None:
        """Store rows as ordinary TransferQueue columns, each with its tag."""
        kinds = self._kinds.setdefault(partition, {})
        groups = columns.pack({key: row for key, (_, row) in rows.items()}, kinds)
        await self._put(partition, groups, [tag for tag, _ in rows.values()], list(rows))

    async def _put(
        self, partition: str, groups: list[RowGroup], tags: Sequence[Tag], keys: Sequence[str]
    ) -> None:
        """Write each group of same-shaped rows in one call. `tags` lines up with `keys`."""
        tag_of_key = dict(zip(keys, tags, strict=True))
        for group in groups:
            marks = [columns.tag_of(group.shape, tag_of_key[key]) for key in group.keys]
            put = tq.async_kv_batch_put(group.keys, partition, fields=group.fields, tags=marks)
            await self._call("put rows", put)

    async def _rows(self, partition: str, keys: Iterable[str]) -> dict[str, PackedRow]:
        """Read rows by key, whether packed or in columns. Raise KeyError if one is missing."""
        wanted, rows = list(dict.fromkeys(keys)), dict[str, PackedRow]()
        for batch in batches(wanted):
            found, packed = await self._call("get rows", self._packed.read(partition, batch))
            plain = {}
            if packed:
                plain = await self._call("find columns", calls.plain_columns(partition, found))
            indexes, groups = found.indexes, dict[Shape | None, list[str]]()
            for key, shape in _shapes(partition, batch, found, packed).items():
                if key not in packed:
                    groups.setdefault(shape, []).append(key)
                elif overwritten := [
                    column for column in plain.get(indexes[key], ()) if column in packed[key]
                ]:
                    groups.setdefault(tuple((name, OBJECT) for name in overwritten), []).append(key)
            rows |= packed
            for shape, group in groups.items():
                for key, row in (await self._get(partition, group, shape)).items():
                    rows[key] = {**packed.get(key, {}), **row}
        return {key: rows[key] for key in wanted}

    async def _get(
        self, partition: str, keys: list[str], shape: Shape | None
    ) -> dict[str, dict[str, Any]]:
        """Read rows as Python values. `shape` has their column names and types, or None for all."""
        names = None if shape is None else columns.stored_columns(shape)
        if names == []:
            empty = TensorDict({}, batch_size=len(keys))
            return dict(zip(keys, columns.unpack(empty, shape), strict=True))
        batch = await self._batch(partition, keys, names)
        return dict(zip(keys, columns.unpack(batch, shape), strict=True))

    async def _batch(self, partition: str, keys: list[str], names: list[str] | None) -> TensorDict:
        """Fetch the columns `names`, or all, of these rows. Raise KeyError if a row is missing."""
        try:
            get = tq.async_kv_batch_get(keys, partition, names)
            batch: TensorDict = await self._call("get rows", get)
        except ValueError as error:  # A row was cleared after it was looked up.
            raise KeyError(
                f"partition {partition!r} lacks one of the rows {keys}: {error}"
            ) from error
        except OSError as error:
            if isinstance(error.__cause__, StorageKeyNotFoundError):
                raise KeyError(f"partition {partition!r} lacks one of the rows {keys}") from error
            raise
        if len(batch) < len(keys):
            raise KeyError(f"partition {partition!r} lacks one of the rows {keys}")
        return batch

    async def _call[T](self, what: str, call: Coroutine[Any, Any, T]) -> T:
        """Run a call on the plane's own loop, with a timeout. `what` names it in error messages."""
        future = asyncio.run_coroutine_threadsafe(call, self._loop)
        try:
            async with asyncio.timeout(self._timeout_s):
                return await asyncio.wrap_future(future)
        except TimeoutError:
            dead = ", ".join(await self.gone())
            why = (
                f"It lost {dead}. To recover, {RESTART_ADVICE}"
                if dead
                else "It is overloaded or hung"
            )
            raise TimeoutError(
                f"TransferQueue did not {what} within {self._timeout_s:g} s. {why}."
            ) from None
        except (RuntimeError, zmq.ZMQError) as error:
            raise OSError(f"TransferQueue failed to {what}: {error}") from error


def _connect_without_ray(addresses: Any, topology: Topology, timeout_s: float) -> CaptureSink:
    # `tq.init` would make each server a Ray driver, which takes over SIGTERM and dies with Ray.
    _maybe_create_tq_client(addresses)
    return TransferQueuePlane(topology, timeout_s)


async def _list_stored_tags(partition: str | None) -> dict[str, dict[str, Tag]]:
    """Return the stored tags by partition and key, without the token chunks."""
    names = await tq.get_client().async_get_partition_list() if partition is None else [partition]
    listed: dict[str, dict[str, Tag]] = {}
    for name in names:
        if name != cells.CHUNKS:
            listed |= await calls.list_tags(name)
    return listed


def _classify_tags(
    listed: Mapping[str, Tag], unreadable: Container[str]
) -> tuple[dict[str, Tag], tuple[str, ...], dict[str, Hashable]]:
    """Split stored row metadata into (user metadata, keys of incomplete rows, row versions).

    Only rows stored as one encoded value have a version. A row whose version is in `unreadable`
    counts as incomplete.
    """
    tags, half_born, versions = dict[str, Tag](), [], dict[str, Hashable]()
    for key, stored in listed.items():
        if unreadable and cells.is_packed(stored) and cells.version_of(stored) in unreadable:
            half_born.append(key)
        elif cells.is_bare_mark(stored):  # This is nearly every row, so it must be fast.
            tags[key], versions[key] = {}, stored[cells.MARK]
        elif cells.is_packed(stored):
            # The whole tag is the version, because other code may change it, and a failed put
            # leaves its pin there.
            tags[key], versions[key] = columns.read_tag(stored)[0], repr(stored)
        elif cells.is_committed(stored):
            tags[key] = columns.read_tag(stored)[0]
        else:
            half_born.append(key)
    return tags, tuple(sorted(half_born)), versions


def _shapes(
    partition: str,
    keys: Iterable[str],
    found: calls.KeyLookup,
    packed: Mapping[str, PackedRow],
    *,
    missing_ok: bool = False,
) -> dict[str, Shape | None]:
    """Return each row's column names and types by key. None if quiesce did not write the row.

    `found` has the rows' metadata, and `packed` the rows already decoded from a single value. A row
    that is missing, partly written or unreadable raises KeyError, unless `missing_ok`.
    """
    shapes: dict[str, Shape | None] = {}
    for key in keys:
        stored = found.tags.get(key, {})
        if key in packed:
            shapes[key] = PACKED_SHAPE
        elif cells.is_committed(stored) and not cells.is_packed(stored):
            shapes[key] = columns.read_tag(stored)[1]
        elif not missing_ok:
            raise KeyError(f"partition {partition!r} has no row {key!r}")
    return shapes


def _merged(key: str, packed: PackedRow, added: Stored) -> Stored:
    """Expand a packed row into columns, and overlay those that other code added."""
    return Stored(columns.expanded(key, packed).cells | added.cells, added.others - packed.keys())


async def _accepts_connection(ip: str, port: int) -> bool:
    """Return whether a TCP connection to this address succeeds in time."""
    try:
        async with asyncio.timeout(HEALTH_CHECK_S):
            _, writer = await asyncio.open_connection(ip, port)
    except OSError:  # This includes TimeoutError.
        return False
    writer.close()
    return True


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    """Run the loop until it is stopped, and then cancel its remaining tasks."""
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.get_loop().run_forever()
