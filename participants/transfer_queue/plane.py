"""TransferQueuePlane: `data_plane.DataPlane` over TransferQueue's key-value calls.

A put is four calls of which the tag is the last, so the tag is the commit mark: a key without tag
is half-born, its writer died or is still writing. TransferQueue's calls have no time-out (a dead
controller never answers) and serialise on the event loop that awaits them. So they run on a loop
of their own, in a thread that never keeps the process alive, each with our deadline.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Coroutine, Iterable, Mapping, Sequence
from typing import Any, TypeVar

import transfer_queue as tq
import zmq
from tensordict import TensorDict

from quiesce.participants.data_plane.participant import Listing
from quiesce.participants.data_plane.plane import CAPTURE, Row, Tag, batches, check_row
from quiesce.participants.transfer_queue import columns
from quiesce.participants.transfer_queue.columns import Group, Shape, Stored
from quiesce.participants.transfer_queue.contents import Topology

T = TypeVar("T")
LOOK_S = 5.0  # for a connection to a process that may be dead
START_ANEW = "call quiesce.transfer_queue.stop(plane), then start() and restore() as after a crash"


class TransferQueuePlane:
    """Rows in a running TransferQueue; get one from `cluster.start` or `cluster.connect`.

    timeout_s: of each call. After a TimeoutError nothing is known of what the call did; to repeat
    a put is safe, its key is the same. Overwriting a row is not atomic: until the new tag is
    there, the new columns stand under the old one.

    pack_training_rows: whether the controller's training rows may store each token once. Then only
    a plane can read them, and TransferQueue's own API cannot.
    """

    def __init__(
        self, topology: Topology, timeout_s: float = 60.0, *, pack_training_rows: bool = False
    ) -> None:
        self.topology, self.pack_training_rows = topology, pack_training_rows
        self._timeout_s = timeout_s
        self._kinds: dict[str, dict[str, str]] = {}
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(
            target=_serve, args=(self._loop,), name="quiesce-transfer-queue", daemon=True
        )
        self._thread.start()

    def close(self) -> None:
        """End the thread, and calls under way. TransferQueue goes on (`cluster.stop` ends it)."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()

    # -- DataPlane -----------------------------------------------------------------------------

    async def put(self, key: str, row: Row) -> None:
        await self.put_rows(CAPTURE, {key: row}, {})

    async def put_rows(self, partition: str, rows: Mapping[str, Row], tag: Tag) -> None:
        for key, row in rows.items():
            check_row(key, row)
        groups = columns.pack(rows, self._kinds.setdefault(partition, {}))
        await self._put(partition, groups, [tag] * len(rows), list(rows))

    async def put_batch(
        self, partition: str, keys: Sequence[str], batch: TensorDict, tags: Sequence[Tag]
    ) -> None:
        """Put a trainer's TensorDict; dense columns are converted, whatever their size.

        batch: of size (len(keys), ...). tags: one per key. Raises ValueError for sizes that
        differ, or a column whose dtype is another than before.
        """
        if len(tags) != len(keys):
            raise ValueError(f"{len(tags)} tags for {len(keys)} keys")
        groups = columns.pack_batch(keys, batch, self._kinds.setdefault(partition, {}))
        await self._put(partition, groups, tags, keys)

    async def get_rows(self, partition: str, keys: Iterable[str]) -> dict[str, dict[str, Any]]:
        wanted = list(dict.fromkeys(keys))
        found: dict[str, dict[str, Any]] = {}
        for some in batches(wanted):
            for shape, group in (await self._shapes(partition, some)).items():
                found |= await self._get(partition, group, shape)
        return {key: found[key] for key in wanted}

    async def keys(self, partition: str) -> dict[str, dict[str, Any]]:
        tags = (await self.listing(partition)).tags.get(partition, {})
        return {key: dict(tag) for key, tag in tags.items()}

    async def half_born(self, partition: str) -> list[str]:
        return [*(await self.listing(partition)).half_born.get(partition, ())]

    async def clear(self, partition: str, keys: Iterable[str]) -> None:
        for some in batches(keys):
            await self._call("clear rows", tq.async_kv_clear(some, partition))

    async def listing(self, partition: str | None = None) -> Listing:
        """Every key of this partition, or of all of them, in one call."""
        stored: dict[str, Any] = await self._call("list keys", tq.async_kv_list(partition))
        tags, half_born = dict[str, dict[str, Tag]](), dict[str, tuple[str, ...]]()
        for name, keys in stored.items():
            tags[name] = {key: columns.read_tag(tag)[0] for key, tag in keys.items() if tag}
            half_born[name] = tuple(sorted(key for key, tag in keys.items() if not tag))
        return Listing(tags, half_born)

    # -- rows as they are, and their servers ---------------------------------------------------

    async def stored(self, partition: str, keys: Iterable[str]) -> AsyncIterator[dict[str, Stored]]:
        """Rows with the types that TransferQueue keeps, and what others put beside ours: some at a
        time. Raises KeyError for one that is not there."""
        # Capture rows are ours alone; to ask for the columns of all of them takes long.
        produced = None if partition == CAPTURE else await self._produced(partition)
        for some in batches(keys):
            indexes, tags = await self._find(partition, some)
            groups: dict[tuple[Shape | None, tuple[str, ...]], list[str]] = {}
            for key, index in zip(some, indexes, strict=True):
                shape = columns.read_tag(tags[key])[1]
                if produced is None and shape is None:
                    produced = await self._produced(partition)
                ours = columns.stored_columns(shape or ())
                there = ours if produced is None else produced.get(index, [])
                groups.setdefault((shape, tuple(there)), []).append(key)
            rows: dict[str, Stored] = {}
            for (shape, names), group in groups.items():
                rows |= await self._stored(partition, group, shape or (), names)
            yield rows

    async def put_stored(self, partition: str, rows: Mapping[str, tuple[Tag, Stored]]) -> None:
        """The reverse of `stored`, each row with its tag."""
        kinds = self._kinds.setdefault(partition, {})
        alike: dict[frozenset[str], dict[str, Mapping[str, Any]]] = {}
        for key, (_, row) in rows.items():
            alike.setdefault(row.others, {})[key] = row.cells
        for others, cells in alike.items():
            for group in columns.grouped(cells):
                ours = tuple(column for column in group.shape if column[0] not in others)
                kinds |= columns.types_of(ours)
                tags = [rows[key][0] for key in group.keys]
                marks = (
                    [columns.tag_of(ours, tag) for tag in tags] if ours else list(map(dict, tags))
                )
                put = tq.async_kv_batch_put(group.keys, partition, fields=group.fields, tags=marks)
                await self._call("put rows", put)

    async def serve_again(self) -> None:
        """Give readers by cursor every row again that is there."""
        client = tq.get_client()
        for partition in await self._call("list partitions", client.async_get_partition_list()):
            if not await self._call("reset cursors", client.async_reset_consumption(partition)):
                raise OSError(f"TransferQueue did not reset the cursors of partition {partition!r}")

    async def unreadable(self) -> list[str]:
        """Columns that TransferQueue would save, and could not load again."""
        client, found = tq.get_client(), list[str]()
        for partition in await self._call("list partitions", client.async_get_partition_list()):
            meta = await self._call("find columns", client._get_partition_meta(partition))
            for name, field in (meta.field_schema if meta is not None else {}).items():
                if field.get("dtype") in columns.UNREADABLE:
                    found.append(f"{name!r} of partition {partition!r} ({field['dtype']})")
        return found

    async def gone(self) -> list[str]:
        """Processes of TransferQueue that accept no connection, by name and address. One that is
        only busy accepts it."""
        client = tq.get_client()
        units: Mapping[str, Any] = getattr(client.storage_manager, "get_zmq_server_info", dict)()
        servers = [("the controller", client._controller, "request_handle_socket")]
        servers += [
            (f"storage unit {name}", info, "put_get_socket") for name, info in units.items()
        ]
        asked = [_accepts(info.ip, info.ports[port]) for _, info, port in servers]
        return [
            f"{name} at {info.ip}:{info.ports[port]}"
            for (name, info, port), there in zip(servers, await asyncio.gather(*asked), strict=True)
            if not there
        ]

    async def _stored(
        self, partition: str, keys: list[str], shape: Shape, names: tuple[str, ...]
    ) -> dict[str, Stored]:
        ours = dict(shape)
        others = frozenset(names) - ours.keys()
        empty = {name: columns.EMPTY for name, kind in shape if kind == columns.NOTHING}
        cells: dict[str, list[Any]] = {}
        if names:
            batch = await self._batch(partition, keys, list(names))
            cells = {name: columns.cells_of(batch.get(name)) for name in names}
        return {
            key: Stored({name: column[i] for name, column in cells.items()} | empty, others)
            for i, key in enumerate(keys)
        }

    async def _produced(self, partition: str) -> dict[int, list[str]]:
        """The columns that there are of each row, by its index."""
        client = tq.get_client()
        meta = await self._call("find columns", client._get_partition_meta(partition))
        found: dict[int, list[str]] = {}
        for name in meta.field_names if meta is not None else ():
            status = client.async_get_production_status([name], partition)
            indexes, produced = await self._call("find columns", status)
            for index, there in zip(indexes.tolist(), produced.flatten().tolist(), strict=True):
                if there:
                    found.setdefault(index, []).append(name)
        return found

    # -- calls ---------------------------------------------------------------------------------

    async def _put(
        self, partition: str, groups: list[Group], tags: Sequence[Tag], keys: Sequence[str]
    ) -> None:
        tag_of_key = dict(zip(keys, tags, strict=True))
        for group in groups:
            marks = [columns.tag_of(group.shape, tag_of_key[key]) for key in group.keys]
            put = tq.async_kv_batch_put(group.keys, partition, fields=group.fields, tags=marks)
            await self._call("put rows", put)

    async def _shapes(self, partition: str, keys: list[str]) -> dict[Shape | None, list[str]]:
        """Keys by shape. Raises KeyError for one that is not there, or not committed."""
        _, tags = await self._find(partition, keys)
        shapes: dict[Shape | None, list[str]] = {}
        for key in keys:
            shapes.setdefault(columns.read_tag(tags[key])[1], []).append(key)
        return shapes

    async def _find(
        self, partition: str, keys: list[str]
    ) -> tuple[list[int], dict[str, dict[str, Any]]]:
        """Index and tag of each. Raises KeyError for one that is not there, or not committed."""
        client = tq.get_client()
        meta = await self._call(
            "find rows", client.async_kv_retrieve_meta(keys, partition, create=False)
        )
        present = keys if meta.size == len(keys) else []
        if not present and (indexes := meta.global_indexes):
            found = client.async_kv_retrieve_keys(indexes, partition)
            present = await self._call("find rows", found)
        tags = dict(zip(present, meta.custom_meta, strict=True))
        for key in keys:
            if not tags.get(key):
                raise KeyError(f"partition {partition!r} has no row {key!r}")
        return list(meta.global_indexes), tags

    async def _get(
        self, partition: str, keys: list[str], shape: Shape | None
    ) -> dict[str, dict[str, Any]]:
        names = None if shape is None else columns.stored_columns(shape)
        if names == []:
            empty = TensorDict({}, batch_size=len(keys))
            return dict(zip(keys, columns.unpack(empty, shape), strict=True))
        batch = await self._batch(partition, keys, names)
        return dict(zip(keys, columns.unpack(batch, shape), strict=True))

    async def _batch(self, partition: str, keys: list[str], names: list[str] | None) -> TensorDict:
        try:
            get = tq.async_kv_batch_get(keys, partition, names)
            batch: TensorDict = await self._call("get rows", get)
        except ValueError as error:  # cleared since they were found
            raise KeyError(f"partition {partition!r} lacks one of {keys}: {error}") from error
        return batch

    async def _call(self, what: str, call: Coroutine[Any, Any, T]) -> T:
        future = asyncio.run_coroutine_threadsafe(call, self._loop)
        try:
            async with asyncio.timeout(self._timeout_s):
                return await asyncio.wrap_future(future)
        except TimeoutError:
            gone = ", ".join(await self.gone())
            why = f"{gone} is gone; {START_ANEW}" if gone else "it is overloaded, or stands still"
            raise TimeoutError(
                f"TransferQueue did not {what} within {self._timeout_s:g} s: {why}"
            ) from None
        except (RuntimeError, zmq.ZMQError) as error:
            raise OSError(f"TransferQueue failed to {what}: {error}") from error


async def _accepts(ip: str, port: int) -> bool:
    try:
        async with asyncio.timeout(LOOK_S):
            _, writer = await asyncio.open_connection(ip, port)
    except OSError:  # TimeoutError is one
        return False
    writer.close()
    return True


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    """Run the loop until it is stopped; the runner then ends what is left in it."""
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.get_loop().run_forever()
