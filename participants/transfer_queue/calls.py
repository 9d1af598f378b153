"""Requests to TransferQueue that its key-value functions lack, or make more expensive."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import transfer_queue as tq
from tensordict import TensorDict
from tensordict.tensorclass import NonTensorStack
from transfer_queue.storage.simple_storage import StorageKeyNotFoundError
from transfer_queue.utils.zmq_utils import ZMQRequestType

from quiesce.participants.data_plane.plane import Tag
from quiesce.participants.transfer_queue import cells
from quiesce.participants.transfer_queue.cells import PACKED

READ_ATTEMPTS = 5


class Found(NamedTuple):
    """The rows that exist, committed or not. `meta` is TransferQueue's, in the order of `tags`."""

    tags: dict[str, Tag]
    meta: Any

    @property
    def indexes(self) -> dict[str, int]:
        return dict(zip(self.tags, self.meta.global_indexes, strict=True))


async def find(partition: str, keys: Sequence[str], *, create: bool = False) -> Found:
    """Look up distinct keys. With `create`, the missing ones become half-born rows."""
    client, wanted = tq.get_client(), list(keys)
    meta = await client.async_kv_retrieve_meta(wanted, partition, create=create)
    if 0 < meta.size < len(wanted):  # The response does not say which are missing.
        present = set(await client.async_kv_retrieve_keys(meta.global_indexes, partition))
        if wanted := [key for key in wanted if key in present]:
            return await find(partition, wanted)
        meta = type(meta).empty()
    return Found(dict(zip(wanted[: meta.size], meta.custom_meta, strict=True)), meta)


async def write_cells(found: Found, values: Sequence[bytes]) -> None:
    fields = TensorDict({PACKED: NonTensorStack(*values)}, batch_size=len(values))
    await tq.get_client().storage_manager.put_data(fields, found.meta)


async def write_tags(partition: str, found: Found, tags: Sequence[Tag]) -> None:
    """Replace the tags of these rows."""
    body = {partition: dict(zip(found.meta.global_indexes, tags, strict=True))}
    await _request("SET_CUSTOM_META", partition_custom_meta=body)


async def read_cells(
    partition: str, keys: Sequence[str], found: Found | None = None
) -> dict[str, tuple[Any, ...]]:
    """Return the fields of the packed cells by key, without the rows that are cleared meanwhile.

    Args:
        partition: Where the rows are.
        keys: Those of packed rows, or of chunks.
        found: An earlier lookup of exactly these keys, which saves a request.
    """
    for _ in range(READ_ATTEMPTS if keys else 0):
        tags, meta = found or await find(partition, keys)
        if not tags:
            return {}
        try:
            if PACKED in meta.field_names:
                batch = await tq.get_client().storage_manager.get_data(meta.select_fields([PACKED]))
                read = zip(tags, map(cells.decode, batch.get(PACKED).tolist()), strict=True)
                # The index of a cleared row may belong to another row by now.
                return {key: fields for key, fields in read if fields[0] == key}
        except StorageKeyNotFoundError:
            pass
        # Some rows are being cleared, or have been cleared in part.
        produced, found = await _with_columns(partition, [PACKED]), None
        indexes = Found(tags, meta).indexes
        if not (keys := [key for key, index in indexes.items() if index in produced]):
            return {}
    if keys:
        raise OSError(f"TransferQueue lists rows of {partition!r} that its storage units lack.")
    return {}


async def schema(partition: str) -> dict[str, dict[str, Any]]:
    """Return the description of each column that some row has, without listing the rows."""
    # A lookup returns the columns that all of its keys have. For no keys, that is every column.
    response = await _request("KV_RETRIEVE_META", keys=[], partition_id=partition, create=False)
    return dict(response["metadata"].field_schema)


async def plain_columns(partition: str) -> dict[int, list[str]]:
    """Return the columns other than `PACKED`, by the index of each row that has any."""
    names = [name for name in await schema(partition) if name != PACKED]
    return await _with_columns(partition, names) if names else {}


async def _with_columns(partition: str, names: list[str]) -> dict[int, list[str]]:
    """The names must be in TransferQueue's own order, which is that of its response."""
    indexes, produced = await tq.get_client().async_get_production_status(names, partition)
    if indexes is None:
        return {}
    some = produced.any(dim=1)
    return {
        index: sorted(name for name, there in zip(names, row, strict=True) if there)
        for index, row in zip(indexes[some].tolist(), produced[some].tolist(), strict=True)
    }


async def _request(kind: str, **body: Any) -> Mapping[str, Any]:
    client = tq.get_client()
    types = ZMQRequestType[kind], ZMQRequestType[f"{kind}_RESPONSE"]
    async with client.controller_rpc_pool.alease(client._controller) as socket:
        response: Mapping[str, Any] = (await client._request_controller(socket, *types, body)).body
    return response
