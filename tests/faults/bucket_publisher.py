"""A controller for tests to kill. It saves one more snapshot to a bucket and prunes the old one."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from obstore.store import LocalStore

from quiesce.storage.bucket.store import BucketStore
from tests.folders import newest, save


async def main(bucket: Path, disk: Path) -> None:
    store = BucketStore(LocalStore(bucket), disk, keep_latest=1)
    await store.open()
    await store.restored(await newest(store))
    await save(store, 7)
    await store.prune()
    await store.close()


asyncio.run(main(Path(sys.argv[1]), Path(sys.argv[2])))
