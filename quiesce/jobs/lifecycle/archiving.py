"""Keeps a job's archive of finished rollouts within its limits, and moves it to a bucket."""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from attrs import field, frozen

from quiesce._query.archive_files import MOVED, files_in
from quiesce._query.bucket_archive import BucketArchive
from quiesce.fsm.ports import parsing
from quiesce.fsm.ports.config import Duration
from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.store import Store
from quiesce.fsm.running.timing import now_s
from quiesce.participants.error_log import ThrottledLog
from quiesce.participants.histories.archive import SEGMENT_BYTES, RolloutArchive
from quiesce.storage.disk import durable

if TYPE_CHECKING:
    from quiesce.storage.bucket.requests import Place

log = logger("quiesce.rollouts")

CHECK_EVERY_S = 5.0
UPLOAD_EVERY_S = 300.0
LAST_UPLOAD_S = 30.0
FILES_PER_LIMIT = 8  # Only complete files are deleted, so each holds a fraction of a limit.


@frozen(kw_only=True)
class Archive:
    """How a `Job` keeps its finished rollouts. Pass it as `keep_rollouts`.

    The limits cover the folder and the bucket together, and the oldest rollouts are deleted first.

    Args:
        max_size: The most space to use, in bytes or as in "500GB".
        max_age: How long to keep a rollout, in seconds or as in "7d".
        bucket: Where to move the archive: True for the bucket of the job's `BucketStore`, or a URL
            or a store from `obstore.store` that no other job uses.

    Raises:
        ValueError: A limit is not a positive size or duration.
    """

    max_size: float | str | None = None
    max_age: Duration | None = None
    bucket: bool | Place | None = field(default=None, repr=False)

    def __attrs_post_init__(self) -> None:
        _limits(self)


def _limits(archive: Archive) -> tuple[float, float]:
    """Return the limits in bytes and in seconds, which are infinite if they are not set."""
    size, age = archive.max_size, archive.max_age
    size_bytes = math.inf if size is None else parsing.size_bytes(str(size))
    if size_bytes is None or size_bytes < 1:
        raise ValueError(f'max_size must be a positive size such as "500GB", not {size!r:.80}.')
    text = str(age.total_seconds() if isinstance(age, timedelta) else age)
    age_s = math.inf if age is None else parsing.number(text) or parsing.duration_s(text)
    if age_s is None or age_s <= 0:
        raise ValueError(f'max_age must be a positive duration such as "7d", not {age!r:.80}.')
    return size_bytes, age_s


class ArchiveRetention:
    """Applies the settings of an `Archive`. No rollout or save ever waits for it.

    Raises:
        ValueError: The bucket cannot be used.
    """

    def __init__(self, settings: Archive | bool, store: Store) -> None:
        settings = settings if isinstance(settings, Archive) else Archive()
        self._max_bytes, self._max_age_s = _limits(settings)
        place = settings.bucket
        if place is True and (place := getattr(store, "_place", None)) is None:
            raise ValueError("Archive(bucket=True) needs a BucketStore. Otherwise give it a URL.")
        self.bucket = None if place is None or isinstance(place, bool) else BucketArchive(place)
        self._uploaded: dict[str, tuple[int, float]] | None = None  # each file's size and time
        self._lock = threading.Lock()
        self._stopped = False
        self._errors = ThrottledLog(log)

    @contextlib.asynccontextmanager
    async def running(self, archive: RolloutArchive | None) -> AsyncIterator[None]:
        """Apply the settings periodically during the block, and once more when it ends."""
        if archive is None or not (self.bucket or min(self._max_bytes, self._max_age_s) < math.inf):
            yield
            return
        archive.segments.limit_bytes = int(min(SEGMENT_BYTES, self._max_bytes / FILES_PER_LIMIT))
        task = asyncio.create_task(self._repeat(archive))
        try:
            yield
        finally:
            task.cancel()
            self._errors.reset()
            try:
                await asyncio.wait_for(self._apply(archive, end_file=True), LAST_UPLOAD_S)
            except TimeoutError:
                log.warning("Files are left in %s, for the next start to handle.", archive.folder)
            finally:
                self._stopped = True

    async def _repeat(self, archive: RolloutArchive) -> None:
        file_s = min(self._max_age_s / FILES_PER_LIMIT, UPLOAD_EVERY_S if self.bucket else math.inf)
        began_s = now_s()
        while True:
            if is_due := now_s() - began_s >= file_s:
                began_s = now_s()
            await self._apply(archive, end_file=is_due)
            await asyncio.sleep(CHECK_EVERY_S)

    async def _apply(self, archive: RolloutArchive, *, end_file: bool) -> None:
        try:
            if end_file:
                await archive.end_file()
            await to_daemon(self._move_and_delete, archive)
        except OSError as error:
            then = "They stay until a later try, or the next start."
            self._errors.record(f"Could not move or delete files of {archive.folder}", error, then)
        else:
            self._errors.reset()

    def _move_and_delete(self, archive: RolloutArchive) -> None:
        with self._lock:
            try:
                if self.bucket is not None:
                    self._move(archive, self.bucket)
            finally:  # The limits hold on the disk even while the bucket is unreachable.
                if not self._stopped:
                    self._delete_oldest(archive)

    def _move(self, archive: RolloutArchive, bucket: BucketArchive) -> None:
        """Upload and delete each file that the job does not append to, also an earlier start's."""
        if self._uploaded is None:
            self._uploaded = bucket.files()
        for name, (size_bytes, modified_s) in _local_files(archive.folder).items():
            if name == archive.segments.current or self._stopped:
                continue
            if size_bytes > self._uploaded.get(name, (0, 0))[0]:
                bucket.upload(archive.folder / name, size_bytes)
                self._uploaded[name] = size_bytes, modified_s
            if (archive.folder / name).stat().st_size == size_bytes:  # `quiesce fork` may append.
                durable.remove_file(archive.folder / name)
            if not durable.exists(archive.folder / MOVED):
                durable.write_file(archive.folder / MOVED, f"{bucket.name}\n".encode())

    def _delete_oldest(self, archive: RolloutArchive) -> None:
        uploaded = self._uploaded or {}
        files = uploaded | _local_files(archive.folder)
        newer_bytes, expired = 0, []
        for name in sorted(files, key=lambda name: (files[name][1], name), reverse=True):
            size_bytes, modified_s = files[name]
            newer_bytes += size_bytes
            is_over = newer_bytes > self._max_bytes or time.time() - modified_s > self._max_age_s
            if is_over and name != archive.segments.current:
                (archive.folder / name).unlink(missing_ok=True)
                expired.append(name)
        if self.bucket is not None and (remote := uploaded.keys() & expired):
            self.bucket.delete(remote)
            for name in remote:
                del uploaded[name]


def _local_files(folder: Path) -> dict[str, tuple[int, float]]:
    """Return the size and modification time of each archive file, by name."""
    found = {}
    for file in files_in(folder):
        with contextlib.suppress(FileNotFoundError):
            status = file.stat()
            found[file.name] = status.st_size, status.st_mtime
    return found
