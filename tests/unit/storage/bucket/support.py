"""Opens bucket stores, and lists their contents."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import obstore

from quiesce.storage.bucket.store import BucketStore
from tests.folders import newest


def names(objects: Any, folder: str) -> list[str]:
    return sorted(entry["path"] for chunk in obstore.list(objects, folder) for entry in chunk)


def contents(objects: Any) -> set[str]:
    return {name for name in names(objects, "data") if not name.endswith(".layout")}


async def started(objects: Any, disk: Path, **options: Any) -> BucketStore:
    """Open a store as a controller that continues from the newest snapshot."""
    store = BucketStore(objects, disk, **options)
    await store.open()
    await store.restored(await newest(store))
    return store
