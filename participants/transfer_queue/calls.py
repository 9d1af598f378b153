"""Requests to TransferQueue that its key-value functions lack, or make more expensive."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, cast

import msgspec
import transfer_queue as tq
from tensordict import TensorDict
from tensordict.tensorclass import NonTensorStack
from transfer_queue.metadata import BatchMeta
from transfer_queue.storage.simple_storage import StorageKeyNotFoundError
from transfer_queue.utils.serial_utils import MsgpackDecoder, decode
from transfer_queue.utils.zmq_utils import ZMQMessage, ZMQRequestType

from quiesce.participants.data_plane.plane import Tag
from quiesce.participants.transfer_queue import cells
from quiesce.participants.transfer_queue.cells import PACKED

READ_ATTEMPTS = 5
_DECODER = MsgpackDecoder()


class KeyLookup(NamedTuple):
    """The rows that a lookup found, committed or not.

    `meta` is TransferQueue's metadata for them, in the order of `tags`.
    """

    tags: dict[str, Tag]
    meta: Any

    @property
    def indexes(self) -> dict[str, int]:
        """TransferQueue's global index of each row, by key."""
        return dict(zip(self.tags, self.meta.global_indexes, strict=True))


async def find(partition: str, keys: Sequence[str], *, create: bool = False) -> KeyLookup:
    """Look up distinct keys. With `create`, the missing ones are created as uncommitted rows."""
    client, wanted = tq.get_client(), list(keys)
    meta = await client.async_kv_retrieve_meta(wanted, partition, create=create)
    if 0 < meta.size < len(wanted):  # The response does not say which are missing.
        present = set(await client.async_kv_retrieve_keys(meta.global_indexes, partition))
        if wanted := [key for key in wanted if key in present]:
            return await find(partition, wanted)
        meta = BatchMeta.empty()
    return KeyLookup(dict(zip(wanted[: meta.size], meta.custom_meta, strict=True)), meta)


async def list_tags(partition: str | None = None) -> dict[str, dict[str, Tag]]:
    """Return the tags of one partition or all, as of one instant, by partition and key."""
    return dict((await _request("KV_LIST", partition_id=partition))["partition_info"])


async def write_cells(found: KeyLookup, values: Sequence[bytes]) -> None:
    """Write one serialized row from `values` into the `PACKED` column of each row in `found`."""
    fields = TensorDict({PACKED: NonTensorStack(*values)}, batch_size=len(values))
    await tq.get_client().storage_manager.put_data(fields, found.meta)


async def write_tags(partition: str, found: KeyLookup, tags: Sequence[Tag]) -> None:
    """Replace the tags of these rows."""
    body = {partition: dict(zip(found.meta.global_indexes, tags, strict=True))}
    await _request("SET_CUSTOM_META", partition_custom_meta=body)


async def read_cells(
    partition: str, keys: Sequence[str], found: KeyLookup | None = None
) -> dict[str, tuple[Any, ...]]:
    """Read and unpickle rows that are stored as one value each, and return their fields by key.

    Rows that are deleted meanwhile are omitted.

    Args:
        partition: Where the rows are.
        keys: The keys of such rows, or of shared blocks of token ids.
        found: An earlier lookup of exactly these keys, which saves a request.
    """
    if not keys:
        return {}
    for _ in range(READ_ATTEMPTS):
        tags, meta = found or await find(partition, keys)
        if not tags:
            return {}
        try:
            if PACKED in meta.field_names:
                batch = await tq.get_client().storage_manager.get_data(_only_packed(meta))
                read = zip(tags, map(cells.decode, batch.get(PACKED).tolist()), strict=True)
                # The index of a cleared row may belong to another row by now.
                return {key: fields for key, fields in read if fields[0] == key}
        except StorageKeyNotFoundError:
            pass
        # Some rows are being cleared, or have been cleared in part.
        produced, found = await _with_columns(partition, [PACKED]), None
        indexes = KeyLookup(tags, meta).indexes
        if not (keys := [key for key, index in indexes.items() if index in produced]):
            return {}
    raise OSError(
        f"TransferQueue lists rows of {partition!r} that its storage units lack. "
        "Those rows cannot be read. Check whether a storage unit has restarted."
    )


async def schema(partition: str) -> dict[str, dict[str, Any]]:
    """Return the description of each column that some row has, without listing the rows."""
    # A lookup returns the columns that all of its keys have. For no keys, that is every column.
    response = await _request("KV_RETRIEVE_META", keys=[], partition_id=partition, create=False)
    return dict(response["metadata"].field_schema)


async def plain_columns(partition: str, only: KeyLookup | None = None) -> dict[int, list[str]]:
    """Return the names of each row's ordinary columns, by row index, for rows that have any.

    The column `PACKED`, which holds an entire encoded row, does not count. Pass `only` if you need
    just those rows. The result may still include others.
    """
    if only is not None and len(only.tags) == 1:  # Its lookup has listed its columns.
        names = [name for name in only.meta.field_names if name != PACKED]
        return {only.meta.global_indexes[0]: names} if names else {}
    names = [name for name in await schema(partition) if name != PACKED]
    return await _with_columns(partition, names) if names else {}


async def _with_columns(partition: str, names: list[str]) -> dict[int, list[str]]:
    """Map each row's index to the columns among `names` that it has. Omit rows with none.

    The names must be in TransferQueue's own order, because its response uses that order.
    """
    indexes, produced = await tq.get_client().async_get_production_status(names, partition)
    if indexes is None:
        return {}
    has_any = produced.any(dim=1)
    return {
        index: sorted(name for name, is_present in zip(names, row, strict=True) if is_present)
        for index, row in zip(indexes[has_any].tolist(), produced[has_any].tolist(), strict=True)
    }


def _only_packed(meta: Any) -> Any:
    """Select the column `PACKED`. `BatchMeta.select_fields` would deep-copy every tag."""
    return BatchMeta(
        meta.global_indexes,
        meta.partition_ids,
        {PACKED: meta.field_schema[PACKED]},
        _custom_backend_meta=meta._custom_backend_meta,
    )


def controller_info() -> Any:
    """Return the controller's id and addresses, which TransferQueue's client does not expose."""
    return tq.get_client()._controller


async def _request(kind: str, **body: Any) -> Mapping[str, Any]:
    """Send a request to the controller, and return the body of its response."""
    client = tq.get_client()
    controller = controller_info()
    request = ZMQMessage.create(ZMQRequestType[kind], client.client_id, body, controller.id)
    async with client.controller_rpc_pool.alease(controller) as socket:
        await socket.send_multipart(request.serialize())
        frames = await socket.recv_multipart()
    response = _decoded(frames)
    if response["request_type"] != ZMQRequestType[f"{kind}_RESPONSE"].value:
        raise RuntimeError(response["body"].get("message", response["request_type"]))
    return cast("Mapping[str, Any]", response["body"])


def _decoded(frames: list[bytes]) -> Any:
    """Decode a response, using TransferQueue's decoder only where that is needed.

    That decoder visits every value in Python, which only a TensorDict requires.
    """
    if len(frames) == 1 and b"__tq_tensordict__" not in frames[0]:
        return msgspec.msgpack.decode(frames[0], ext_hook=_DECODER.ext_hook)
    return decode(frames)
