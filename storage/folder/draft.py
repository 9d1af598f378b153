"""An unpublished snapshot folder, from the writers of its parts to its publication."""

from __future__ import annotations

import asyncio
import errno
import hashlib
import threading
from collections.abc import Awaitable, Callable, Mapping, MutableSet
from itertools import count
from pathlib import Path
from typing import Any, Self

from attrs import frozen

from quiesce.fsm.ports.store import Fence, FileEntry, Publication, RestoredRecords
from quiesce.storage.base.store import BaseDraft
from quiesce.storage.disk import durable, tree
from quiesce.storage.folder.reader import manifest_bytes
from quiesce.storage.folder.root import Root
from quiesce.storage.format import names
from quiesce.storage.parts.log import SMALL_BYTES, RecordBatch, RecordLog
from quiesce.storage.parts.part import BUFFER_BYTES, PartFolder
from quiesce.util.daemons import DAEMONS, to_daemon
from quiesce.util.jsontext import line
from quiesce.util.logs import logger

log = logger("quiesce.storage")

LogKey = tuple[str, int]  # a part, and how many of its writers came before in the same save

POLL_EVERY_S = 1.0
# These errors mean that the final name holds nothing, or something that is not our snapshot.
_NOT_OUR_SNAPSHOT = {errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EINVAL, errno.EFBIG}


# -- writing ---------------------------------------------------------------------------------------


class FolderDraft(BaseDraft):
    """An unpublished folder below a root.

    Attributes:
        parts: The store's set of parts that may still be written, which it drops when it closes.
        logs: The store's logs, shared by all snapshots.
        used_logs: The keys in `logs` that this snapshot uses.
        compacted: The keys in `logs` that were already considered for compaction in this save.
    """

    def __init__(
        self,
        root: Path,
        fence: Fence,
        parts: MutableSet[PartFolder],
        logs: dict[LogKey, RecordLog],
    ) -> None:
        super().__init__(fence)
        self.root, self.parts, self.logs = root, parts, logs
        self.used_logs: set[LogKey] = set()
        self.compacted: set[LogKey] = set()

    @property
    def path(self) -> Path:
        return self.root / self.name

    def part(self, folder: str) -> FolderPart:
        """Return a writer for a participant's folder in this snapshot."""
        return FolderPart(self, folder)

    def precopy(self, folder: str) -> FolderPart:
        """Return a writer that stores a participant's records early, to shorten a save's pause."""
        return _FolderPrecopy(self, folder)

    def file_sizes(self) -> dict[str, int]:
        """Return the size in bytes of each file that is on disk."""
        return tree.files_below(self.path)

    def write_manifest(self, data: bytes) -> None:
        """Write the manifest, then fsync all directories, in case their writers have not."""
        durable.write_file(self.path / names.MANIFEST, data)
        durable.crash_point("manifest_written")
        tree.fsync_tree(self.path)
        durable.crash_point("sealed")


class FolderPart(PartFolder):
    """The store's `PartWriter`, which opens and fsyncs the part off the event loop.

    Records are written in the calling thread, one buffer at a time, so write large parts from
    `attempt.in_thread`.
    """

    def __init__(self, draft: FolderDraft, part: str) -> None:
        super().__init__(draft.root, draft.name, part)
        self._draft = draft
        self._log_key: LogKey | None = None
        self._log: RecordLog | None = None
        self._batches: dict[str, RecordBatch] = {}  # by collection, what is not in the log yet
        self._using_log = threading.Lock()
        self._cancelled = False

    def keyed(
        self,
        name: str,
        versions: Mapping[str, Any],
        restored: RestoredRecords | None = None,
        _dirty_keys: dict[str, None] | None = None,
    ) -> tuple[list[str], Callable[[str, Any], None]]:
        """Return the keys of the records that changed, and a function `write(key, record)`.

        `versions` has the current version of each record in the collection `name`. Unchanged
        records are reused from the previous save, or from the snapshot that `restored` describes.
        A caller that knows which keys may have changed since its last finished part passes those.
        """
        self._check_not_cancelled()
        path = self._checked_path(f"{name}.jsonl")
        if name in self._batches:
            raise FileExistsError(errno.EEXIST, "this part already has these records", path)
        self._batches[name] = batch = RecordBatch()

        def write(key: str, record: Any) -> None:
            self._check_not_cancelled()
            batch.add(key, versions[key], line(record, f"{name}.jsonl"))
            if batch.size_bytes >= BUFFER_BYTES:
                self._flush(name)

        with self._using_log:
            log = self._log or self._take_log()
            records = log.collection(name, SMALL_BYTES)
            if restored is not None:
                log.continue_from(name, restored)
            return records.stale(versions, _dirty_keys), write

    def _take_log(self) -> RecordLog:
        """Take the log out of the store. Only a writer that finishes puts it back (F1.4)."""
        keys = ((self._part, number) for number in count())
        self._log_key = key = next(key for key in keys if key not in self._draft.used_logs)
        self._draft.used_logs.add(key)
        self._log = log = self._draft.logs.pop(key, None) or RecordLog(self._root)
        # Compact at most once per save, so that after a precopy it stays out of the pause.
        log.plan(compact=key not in self._draft.compacted)
        self._draft.compacted.add(key)
        return log

    def _check_not_cancelled(self) -> None:
        self._lock.check()
        if self._cancelled:
            raise OSError(errno.ECANCELED, "writing this part was cancelled", self._part)

    def _flush(self, name: str) -> None:
        """Append a collection's buffered records to the log."""
        assert self._log is not None
        try:
            with self._using_log, self._lock:
                self._log.append(name, self._batches[name])
        except OSError:
            self.drop()  # A caller that catches the error must not finish the part (F1.4).
            raise
        self._batches[name].clear()

    async def __aenter__(self) -> Self:
        self._draft.begin_part(self._part)
        self._draft.parts.add(self)
        try:
            await to_daemon(self.open)
        except BaseException:
            self.drop()
            self._draft.end_part(self._part)
            raise
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            await self._end(error)
        finally:
            self._draft.end_part(self._part)

    async def _end(self, error: BaseException | None) -> None:
        """Fsync and register the part's files, or fail the draft after an error."""
        if error is not None:
            self._fail_part(f"writing {self.path.name} ended with {error!r}")
            return
        try:
            self._draft.note(await to_daemon(self.finish))
        except BaseException as problem:
            self._fail_part(f"closing {self.path.name} ended with {problem!r}")
            raise
        if self._log_key is not None and self._log is not None:
            self._draft.logs[self._log_key] = self._log
            self._log = None

    def finish(self) -> tuple[FileEntry, ...]:
        """Link the shared record files into the part, fsync it, and return its entries."""
        for name in self._batches:
            self._flush(name)
        if self._log is not None:
            self._log.link_into(self, self._batches)
        return super().finish()

    def _fail_part(self, why: str) -> None:
        """Mark the whole draft as failed, and stop writing this part."""
        self._draft.fail(why)
        self._abandon()

    def _abandon(self) -> None:
        """Stop writing this part, and keep later snapshots from reusing its record files.

        A thread that is still writing fails at its next record.
        """
        self._cancelled = True
        # Close the files in a thread, because a hung disk must not block the event loop.
        asyncio.get_running_loop().run_in_executor(DAEMONS, self._close)

    def _close(self) -> None:
        """Close all files without an fsync."""
        self.drop()
        with self._using_log:
            if self._log is not None:
                self._log.close()


class _FolderPrecopy(FolderPart):
    """Writes record files before rollouts pause. The snapshot links them later."""

    async def _end(self, error: BaseException | None) -> None:
        self._draft.used_logs -= {self._log_key}  # The part's next writer continues this log.
        await super()._end(error)

    def finish(self) -> tuple[FileEntry, ...]:
        """Append the records that were written ahead. No file joins the snapshot yet."""
        for name in self._batches:
            self._flush(name)
        if self._log is not None:
            self._log.sync_ahead()
        self.drop()
        return ()

    def _fail_part(self, _: str) -> None:
        """Stop writing ahead, without marking the draft as failed."""
        self._abandon()


# -- publishing (S2, F1) ---------------------------------------------------------------------------
# A rename can report an error and still have happened, so the outcome is read from the disk. The
# snapshot is published if its manifest is under the final name. It is known to be unpublished only
# once its folder has moved to the trash, where a late rename cannot find it.


@frozen
class Publisher:
    """Publishes drafts. `off_loop(function, *arguments)` runs disk work in a thread."""

    root: Root
    off_loop: Callable[..., Awaitable[Any]]

    async def publish(self, draft: FolderDraft) -> Publication:
        """Publish the draft, and poll until the outcome is known. Disk errors are not raised."""
        why = await self.off_loop(self._rename, draft)
        published = await self._wait_for_outcome(draft)
        is_durable = published and await self.off_loop(self._make_durable, draft)
        return Publication(published, is_durable, "" if published else why)

    async def _wait_for_outcome(self, draft: FolderDraft) -> bool:
        """Poll until it is certain whether the draft was published, and return that."""
        while True:
            published: bool | None = await self.off_loop(self._outcome, draft)
            if published is not None:
                return published
            await asyncio.sleep(POLL_EVERY_S)

    def _rename(self, draft: FolderDraft) -> str:
        """Try to give the snapshot its final name. Return "", or why that seems to have failed.

        The rename is skipped if a newer trainer has taken over, which can happen when the lock is
        not visible across hosts (F6).
        """
        try:
            newest = self.root.newest_incarnation()
            if newest > draft.fence.incarnation:
                why = (
                    f"a newer controller (incarnation {newest}) took {self.root.path} over. Stop "
                    "this process"
                )
                log.error("%s is not published: %s", draft.id, why)
                return why
            self._move(draft)
            durable.crash_point("renamed")
        except OSError as error:
            log.warning(
                "%s: the rename reported an error (%s). Checking whether it happened anyway",
                draft.id,
                error,
            )
            return str(error)
        return ""

    def _outcome(self, draft: FolderDraft) -> bool | None:
        """Return True if published, False if it never will be, or None if that is unknown."""
        try:
            if self._is_published(draft):
                return True
            if self._claim(draft):
                return False
            # The folder has already moved, by a late rename or by a newer controller's sweep.
            there = self._is_published(draft)
            self.root.newest_incarnation()  # raises if the root is gone, as with a lost mount
            return there
        except OSError as error:
            log.warning(
                "%s: could not check whether the snapshot is published (%s). Checking again",
                draft.id,
                error,
            )
            return None

    def _move(self, draft: FolderDraft) -> None:
        """Rename the draft's folder to the snapshot's id, without overwriting."""
        durable.rename_noreplace(draft.path, self.root.path / draft.id)

    def _claim(self, draft: FolderDraft) -> bool:
        """Delete the draft so that it cannot be published. Return False if it has already moved."""
        return self.root.delete_folder(draft.name)

    def _is_published(self, draft: FolderDraft) -> bool:
        """Return whether our manifest is under the final name. Raises OSError if unknown."""
        try:
            data = manifest_bytes(self.root.path / draft.id)
        except OSError as error:
            if error.errno in _NOT_OUR_SNAPSHOT:
                return False
            raise
        return hashlib.sha256(data).hexdigest() == draft.digest

    def _make_durable(self, draft: FolderDraft) -> bool:
        """Fsync the root so that the snapshot survives a power loss, and return whether it worked.

        There is no retry, because a second fsync can succeed although data was lost (F1).
        """
        try:
            durable.fsync_root(self.root.path)
        except OSError as error:
            log.warning(
                "%s is published, but not known to be durable: %s. A power loss may undo the save",
                draft.id,
                error,
            )
            self.root.not_durable.add(draft.id)
            return False
        durable.crash_point("parent_synced")
        return True
