"""Opens bucket stores, lists their contents, and gives them a row log."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import msgspec
import obstore

from quiesce.storage.bucket.store import BucketStore
from quiesce.storage.parts.shared_log import (
    FOLDER,
    LogPosition,
    LogReader,
    LogWriter,
    key_of_log,
    line_of,
    lines_after,
    tail_position,
)
from tests.folders import body, newest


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


class Trainer:
    """A store with a row log of small segments, whose lines are numbers."""

    def __init__(self, store: BucketStore, key: bytes | None = None) -> None:
        self.store = store
        name = os.urandom(5).hex()
        self.log = LogWriter(store.root / FOLDER, name, 400, key_of_log(key, name))
        self.uploader = store.log_uploader(self.log)
        self._reader = LogReader(self.log)
        self._segments: list[object] = []  # The reader deletes those that nothing refers to.
        self._end = LogPosition(name)

    def append(self, *numbers: int) -> None:
        for number in numbers:
            self.log.append([line_of(b"%d" % number)])

    def upload(self, *numbers: int) -> None:
        self.append(*numbers)
        while self.uploader.upload_next():
            pass

    def cut(self) -> LogPosition:
        def note(line_id: str, _: bytes, place: Any) -> None:
            self._segments.append(place.segment)
            self._end = LogPosition.of(self.log.name, line_id, place)

        self._reader.read_new(note)
        return self._end

    async def save(self, position: LogPosition | None = None) -> None:
        facts = {"data_plane": {"tail": {"position": msgspec.to_builtins(position or self.cut())}}}
        draft = await self.store.begin(await self.store.fence())
        await self.store.seal(draft, body(facts=body()["facts"] | facts))
        assert (await self.store.publish(draft)).published
        await self.store.prune()

    def segments(self) -> list[Path]:
        return sorted((self.log.folder / self.log.name).iterdir())


async def restored(objects: Any, disk: Path, key: bytes | None = None) -> list[int]:
    """Return the tail that a start on this disk gets."""
    store = BucketStore(objects, disk, key=key)
    await store.open()
    try:
        position = tail_position((await newest(store)).facts)
    finally:
        await store.close()
    return [int(content) for _, content in lines_after(disk / FOLDER, position, key)]


def log_objects(objects: Any) -> list[str]:
    found = [name for name in names(objects, "data") if name.endswith(".log")]
    return sorted(found, key=lambda name: int(name.split("-")[1]))
