"""Keeps a job's archive of finished rollouts within its limits, and uploads it to a bucket."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import threading
import time
from collections.abc import AsyncIterator
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from attrs import field, frozen

from quiesce.fsm.ports.config import Duration
from quiesce.fsm.ports.store import Store
from quiesce.fsm.running.timing import now_s
from quiesce.participants.histories.archive import SEGMENT, SEGMENT_BYTES, RolloutArchive
from quiesce.query.archive_files import MOVED, files_in
from quiesce.query.bucket_archive import BucketArchive
from quiesce.storage.disk import durable
from quiesce.storage.disk.line_file import write_atomically
from quiesce.util import parsing
from quiesce.util.daemons import to_daemon
from quiesce.util.error_log import ThrottledLog
from quiesce.util.logs import logger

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

    A job with a `BucketStore` copies them to that bucket, unless `bucket` moves them.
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
    """Applies the settings of an `Archive`, and gives a job's bucket its archive too.

    No rollout waits for it. A save to a bucket waits until the newest lines are there (F9.11).

    Attributes:
        bucket: The bucket from which to fork, if any.

    Raises:
        ValueError: The bucket cannot be used.
    """

    def __init__(self, settings: Archive | bool, store: Store) -> None:
        settings = settings if isinstance(settings, Archive) else Archive()
        self._max_bytes, self._max_age_s = _limits(settings)
        own_place = getattr(store, "_place", None)
        if settings.bucket is True and own_place is None:
            raise ValueError("Archive(bucket=True) needs a BucketStore. Otherwise give it a URL.")
        self._bucket_store: Any = None if own_place is None else store
        self._moves = settings.bucket is not None and settings.bucket is not False
        place = own_place if isinstance(settings.bucket, bool | None) else settings.bucket
        self._bucket = None if place is None else BucketArchive(place)
        # A history can run code, and a key protects only the bucket's snapshots.
        is_trusted = self._moves or not getattr(store, "is_signed", False)
        self.bucket = self._bucket if is_trusted else None
        self._uploaded: dict[str, tuple[int, float]] | None = None  # each file's size and time
        self._with_tails: set[str] = set()
        self._left_to_background: set[str] = set()  # the files that no save waits for
        self._lock = threading.Lock()
        self._tails_lock = threading.RLock()  # A save must not wait for complete files.
        self._stopped = False
        self._errors = ThrottledLog(log)

    @contextlib.asynccontextmanager
    async def running(self, archive: RolloutArchive | None) -> AsyncIterator[None]:
        """Apply the settings periodically during the block, and once more when it ends."""
        has_limit = min(self._max_bytes, self._max_age_s) < math.inf
        if archive is None or not (self._bucket or has_limit):
            yield
            return
        archive.segments.limit_bytes = int(min(SEGMENT_BYTES, self._max_bytes / FILES_PER_LIMIT))
        if self._bucket is not None and self._bucket_store is not None:
            # The last start's file may have results that no snapshot has yet.
            earlier = await to_daemon(_local_files, archive.folder)
            self._left_to_background.update(sorted(earlier, key=lambda name: earlier[name][1])[:-1])
            self._bucket_store.upload_archive = partial(self._upload_tails, archive, self._bucket)
        task = asyncio.create_task(self._repeat(archive))
        try:
            yield
        finally:
            task.cancel()
            if self._bucket_store is not None:
                self._bucket_store.upload_archive = None
            self._errors.reset()
            try:
                await asyncio.wait_for(self._apply(archive, end_file=True), LAST_UPLOAD_S)
            except TimeoutError:
                log.warning("Files are left in %s, for the next start to handle.", archive.folder)
            finally:
                self._stopped = True

    async def synchronize(self, archive: RolloutArchive | None) -> None:
        """Upload all files. Unless they move, also download those that the folder lacks.

        Raises:
            OSError: The bucket or the disk has failed.
        """
        if archive is not None and self._bucket is not None:
            await archive.end_file()
            await to_daemon(self._upload_and_delete, archive)
            if self.bucket is not None and not self._moves:
                await to_daemon(self._download, archive.folder, self.bucket)

    async def _repeat(self, archive: RolloutArchive) -> None:
        upload_s = UPLOAD_EVERY_S if self._bucket else math.inf
        file_s = min(self._max_age_s / FILES_PER_LIMIT, upload_s)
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
            await to_daemon(self._upload_and_delete, archive)
        except OSError as error:
            then = "They stay until a later try, or the next start."
            what = f"Could not upload or delete files of {archive.folder}"
            self._errors.record(what, error, then)
        else:
            self._errors.reset()

    def _upload_and_delete(self, archive: RolloutArchive) -> None:
        with self._lock:
            try:
                if self._bucket is not None:
                    self._upload_files(archive, self._bucket)
            finally:  # The limits hold on the disk even while the bucket is unreachable.
                if not self._stopped:
                    self._delete_oldest(archive)

    def _files_in_bucket(self, bucket: BucketArchive) -> dict[str, tuple[int, float]]:
        with self._tails_lock:
            if self._uploaded is None:
                self._uploaded = bucket.files()
                self._with_tails = bucket.files_with_tails()
            return self._uploaded

    def _upload_tails(self, archive: RolloutArchive, bucket: BucketArchive) -> None:
        """Upload the lines that the bucket lacks, so that every saved result has its history."""
        with self._tails_lock:
            uploaded = self._files_in_bucket(bucket)
            names = set(os.listdir(archive.folder) if archive.folder.is_dir() else ())
            for name in filter(SEGMENT.fullmatch, names - self._left_to_background):
                offset, _ = uploaded.get(name, (0, 0))
                with contextlib.suppress(FileNotFoundError):  # It has moved or expired.
                    if (end := bucket.upload_tail(archive.folder / name, offset)) > offset:
                        uploaded[name] = end, time.time()
                        self._with_tails.add(name)

    def _upload_files(self, archive: RolloutArchive, bucket: BucketArchive) -> None:
        """Upload each file that the job does not append to, also an earlier start's."""
        uploaded = self._files_in_bucket(bucket)
        for name in _local_files(archive.folder):
            if name == archive.segments.current or self._stopped:
                continue
            file = archive.folder / name
            with self._tails_lock:
                status = file.stat()
                uploaded_bytes, _ = uploaded.get(name, (0, 0))
                is_due = status.st_size > uploaded_bytes
                is_due |= status.st_size == uploaded_bytes and name in self._with_tails
            if is_due:
                bucket.upload(file, status.st_size)
                with self._tails_lock:
                    uploaded[name] = status.st_size, status.st_mtime
                    self._with_tails.discard(name)
                    self._left_to_background.add(name)
            if self._moves and file.stat().st_size == status.st_size:  # `quiesce fork` may append.
                durable.remove_file(file)
        self._note_bucket(archive.folder, bucket)

    def _download(self, folder: Path, bucket: BucketArchive) -> None:
        with self._lock:
            local = _local_files(folder)
            for name, (size_bytes, modified_s) in bucket.files().items():
                if size_bytes > local.get(name, (0, 0))[0]:
                    _make_folder(folder)
                    write_atomically(folder / name, bucket.download(name, size_bytes))
                    os.utime(folder / name, (modified_s, modified_s))
            self._note_bucket(folder, bucket)

    def _note_bucket(self, folder: Path, bucket: BucketArchive) -> None:
        """Tell the readers of the folder where the files are that it lacks."""
        local = os.listdir(folder) if folder.is_dir() else []
        with self._tails_lock:
            is_complete = self._files_in_bucket(bucket).keys() <= set(local)
        if is_complete and MOVED in local:
            durable.remove_file(folder / MOVED)
        elif not is_complete and MOVED not in local:
            _make_folder(folder)
            durable.write_file(folder / MOVED, f"{bucket.name}\n".encode())

    def _delete_oldest(self, archive: RolloutArchive) -> None:
        uploaded = dict(self._uploaded or {})  # A save may add to it meanwhile.
        files = uploaded | _local_files(archive.folder)
        newer_bytes, expired = 0, []
        for name in sorted(files, key=lambda name: (files[name][1], name), reverse=True):
            size_bytes, modified_s = files[name]
            newer_bytes += size_bytes
            is_over = newer_bytes > self._max_bytes or time.time() - modified_s > self._max_age_s
            if is_over and name != archive.segments.current:
                (archive.folder / name).unlink(missing_ok=True)
                expired.append(name)
        if self._bucket is not None and (remote := uploaded.keys() & expired):
            self._bucket.delete(remote)
            for name in remote:
                del self._files_in_bucket(self._bucket)[name]


def _make_folder(folder: Path) -> None:
    with contextlib.suppress(FileExistsError):
        durable.make_directory(folder, durable.inherited_mode(folder.parent))


def _local_files(folder: Path) -> dict[str, tuple[int, float]]:
    """Return the size and modification time of each archive file, by name."""
    found = {}
    for file in files_in(folder):
        with contextlib.suppress(FileNotFoundError):
            status = file.stat()
            found[file.name] = status.st_size, status.st_mtime
    return found
