"""Deletes the token chunks that no row refers to any more."""

from __future__ import annotations

import time
from collections.abc import Mapping

import transfer_queue as tq

from quiesce.participants.data_plane.plane import Tag, batches
from quiesce.participants.transfer_queue import calls, cells
from quiesce.participants.transfer_queue.cells import CHUNKS

LOCK = "lock "
LOCK_EXPIRY_S = 900.0  # Longer than a sweep, and than the difference between hosts' clocks.


async def sweep() -> int:
    """Delete the unreferenced chunks, and return how many chunks remain.

    TransferQueue lists all partitions at one instant, and writers pin their chunks before they
    write them. So a chunk that is unreachable in this listing is never referred to again.
    """
    # Take a lock. If two processes cleared the same key, the second might clear a new row that
    # reuses its index.
    lock = f"{LOCK}{time.time()} {cells.unique_name()}"
    try:
        await calls.find(CHUNKS, [lock], create=True)
        listed = await calls.list_tags()
        keys = list(listed.pop(CHUNKS, ()))
        locks = [key for key in keys if key.startswith(LOCK) and not _has_expired(key)]
        if locks[:1] != [lock]:  # Keys are listed in the order of their creation.
            return len(keys)
        reachable = _reachable(keys, listed)
        garbage = [key for key in keys if cells.name_of(key) not in reachable and key not in locks]
        for some in batches(garbage):
            await tq.async_kv_clear(some, CHUNKS)
        return len(keys) - len(garbage) - len(locks)
    finally:
        await tq.async_kv_clear([lock], CHUNKS)


def _has_expired(lock: str) -> bool:
    """Return whether the time in a sweep lock's key is more than `LOCK_EXPIRY_S` ago."""
    return time.time() - float(lock.split()[1]) > LOCK_EXPIRY_S


def _reachable(chunk_keys: list[str], rows: Mapping[str, Mapping[str, Tag]]) -> set[str]:
    """Return the names of the chunks that some row refers to, and of their ancestors."""
    parents = {cells.name_of(key): cells.parent_name_of(key) for key in chunk_keys}
    wanted = [
        name for tags in rows.values() for it in tags.values() for name in cells.references(it)
    ]
    reachable = set[str]()
    while wanted:
        if (name := wanted.pop()) in parents and name not in reachable:
            reachable.add(name)
            wanted.append(parents[name])
    return reachable
