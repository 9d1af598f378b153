"""The store that keeps snapshots as folders below one root (specs/folder.md).

    tmp_000003-000012_<nonce>  --publish-->  snapshot_000003-000012
    either  --claim-->  trash_...  -->  deleted

Coroutines do their disk work in a thread, one at a time. If the caller is cancelled, the thread
still finishes, and `close` waits for it before releasing the root.
"""

from __future__ import annotations

import asyncio
import errno
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from quiesce.fsm.ports.store import Fence, LogAccess, Publication
from quiesce.storage.base.store import BaseStore
from quiesce.storage.disk import durable
from quiesce.storage.folder.access import Access
from quiesce.storage.folder.draft import FolderDraft, LogKey, Publisher
from quiesce.storage.folder.key import load_key
from quiesce.storage.folder.location import root_path
from quiesce.storage.folder.root import Root, read_records
from quiesce.storage.format import names
from quiesce.storage.parts.log import RecordLog
from quiesce.storage.parts.part import PartFolder
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger
from quiesce.util.shielding import shield

log = logger("quiesce.storage")

CLOSE_WAIT_S = 10.0


class DiskExecutor:
    """Runs disk operations in threads, one at a time.

    Attributes:
        parts: The parts that participants may still be writing from their own threads.
    """

    def __init__(self) -> None:
        self.parts: weakref.WeakSet[PartFolder] = weakref.WeakSet()
        self._disk = threading.Lock()
        self._running: set[asyncio.Task[Any]] = set()

    async def run[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Run `function` exclusively in a thread. It completes even if the caller is cancelled."""

        def one_at_a_time() -> T:
            with self._disk:
                return function(*arguments)

        return await self.run_concurrently(function.__name__, one_at_a_time)

    async def run_concurrently[T](self, name: str, function: Callable[[], T]) -> T:
        """Run a long operation like `run`, but concurrently with other disk work."""
        task = asyncio.create_task(to_daemon(function))
        task.set_name(name.strip("_"))
        self._running.add(task)
        task.add_done_callback(self._untrack_finished)
        return await shield(task)

    async def end(self, others: Iterable[asyncio.Task[Any]], within_s: float) -> list[str]:
        """Cancel snapshot writes, and wait up to `within_s` for disk work and the tasks `others`.

        Returns the names of the tasks that are still running. A thread that is writing snapshot
        files gets an OSError at its next record.
        """
        for part in list(self.parts):
            part.drop()
        writing: set[asyncio.Task[bool]] = set()
        for part in list(self.parts):
            if not part.idle(0):
                idle = asyncio.create_task(to_daemon(part.idle, within_s))
                idle.set_name(f"writing {part.path}")
                writing.add(idle)
        running: set[asyncio.Task[Any]] = {*self._running, *others, *writing}
        if not running:
            return []
        done, left = await asyncio.wait(running, timeout=within_s)
        left |= {task for task in writing & done if not task.result()}
        return sorted(task.get_name() for task in left)

    def _untrack_finished(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if not task.cancelled() and (error := task.exception()):
            log.debug("%r", error)  # The caller also gets the error, unless it was cancelled.


class FolderStore(BaseStore[FolderDraft]):
    """Keeps snapshots in a folder of a local or shared file system.

    Its operations raise `OSError` with the step and path, or `SnapshotRejected` with the file and
    reason.

    Args:
        root: The folder for the snapshots. It is created if it is missing, but its parent must
            exist. `~` and relative paths are resolved at once.
        keep_latest: How many durable snapshots to keep, at least 1. An engine uses
            `Config.keep_latest` instead.
        access: Who may use the files in the root, regardless of the umask. "private" is the owner
            alone. "group" lets the root's group read. "group_write" also lets it write, for servers
            and trainers that run as different users. The setgid bit is kept (F7).
        key: The key that signs each manifest with HMAC-SHA256, as bytes or as the path of a file
            with mode 0600. With a key, only snapshots that it signed are loaded. The default is
            QUIESCE_KEY, or else QUIESCE_KEY_FILE, if either is set (F3.2).

    Raises:
        ValueError: `root` cannot be a root, for example it is a snapshot or a URL.
    """

    _drafts = FolderDraft
    _root: Root

    def __init__(
        self,
        root: Path | str,
        *,
        keep_latest: int = 2,
        access: Access = "private",
        key: bytes | Path | None = None,
    ) -> None:
        path = root_path(root)
        super().__init__(Root(path, access, load_key(key, path)), keep_latest)
        self._logs: dict[LogKey, RecordLog] = {}
        self._unused: set[LogKey] = set()  # logs that the last snapshot did not use
        self._executor = DiskExecutor()
        self._publisher = Publisher(self._root, self._run)

    @property
    def access(self) -> Access:
        """Who may use the files in the root."""
        return self._root.access

    @property
    def is_signed(self) -> bool:
        """Whether the store has a key, and so loads only snapshots that it has signed."""
        return bool(self._root.key)

    @property
    def root(self) -> Path:
        """The absolute path of the store's folder."""
        return self._root.path

    def log_access(self) -> LogAccess:
        """Return what a participant needs for a write-ahead log. This does blocking I/O."""
        went_back = (record.at[0] for record in read_records(self.root) if record.on_purpose)
        return LogAccess(self.root, self._root.uuid, self._root.key, max(went_back, default=0))

    async def _run[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Run `function` exclusively in a thread. It completes even if the caller is cancelled."""
        return await self._executor.run(function, *arguments)

    async def close(self) -> None:
        """Wait up to 10 s for the store's threads, then release the root. Safe to repeat.

        If a snapshot's final rename is unconfirmed, the store stops waiting for it. The next start
        finds that snapshot published, or deletes it. A thread that is writing snapshot files gets
        an OSError at its next record. Threads that still run after 10 s are logged, and can publish
        nothing (F6).
        """
        for task in self._publishing:
            task.cancel()
        if left := await self._executor.end(self._publishing, CLOSE_WAIT_S):
            log.warning(
                "Closed the store and unlocked %s while this work was still running: %s",
                self.root,
                ", ".join(left),
            )
        self._forget_logs()  # Open files would prevent unmounting the volume.
        self._root.release()

    def _new_draft(self, fence: Fence) -> FolderDraft:
        """Create the unpublished folder for the save with this fencing token."""
        draft = FolderDraft(self.root, fence, self._executor.parts, self._logs)
        if durable.exists(self.root / draft.id):  # It appeared after the fence was issued.
            raise FileExistsError(
                errno.EEXIST, names.foreign_ids_message([draft.id]), str(self.root)
            )
        durable.make_directory(draft.path, self._root.modes.directory)
        durable.crash_point("begun")
        return draft

    def _seal(self, draft: FolderDraft, body: Mapping[str, Any]) -> None:
        """Write the manifest, and stop caching record files that two saves in a row did not use."""
        super()._seal(draft, body)
        unused = self._logs.keys() - draft.used_logs
        for name in unused & self._unused:
            self._logs.pop(name, None)  # Two snapshots in a row did not use this log.
        self._unused = unused

    async def _rename(self, draft: FolderDraft) -> Publication:
        """Publish the draft, and poll until the outcome is known."""
        return await self._publisher.publish(draft)

    def _prune(self, kept_anchors: frozenset[int], keep: int) -> None:
        """Retry earlier deletions that failed, then delete old snapshots."""
        self._root.empty_trash()
        super()._prune(kept_anchors, keep)

    def _forget_logs(self) -> None:
        self._logs.clear()
        self._logs = {}  # A late writer returns its log to the old dictionary.

    def _begin_restore(self, chosen: str | None) -> None:
        """Begin a restore, and stop reusing the record files of earlier saves.

        `chosen` is the id of the snapshot that the user explicitly asked for, if any.
        """
        # Restored records may have the same keys and versions as logged ones, but other content.
        self._forget_logs()
        super()._begin_restore(chosen)


def root_key_of(store: FolderStore) -> bytes | None:
    """Return the store's signing key, which its public attributes do not show."""
    return store._root.key
