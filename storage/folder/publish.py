"""Publishes a snapshot with one rename, and determines the outcome (S2, F1).

A rename can report an error and still have happened, so the outcome is read from the disk. The
snapshot is published if its manifest is under the final name. It is known to be unpublished only
once its folder has moved to the trash, where a late rename cannot find it.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
from collections.abc import Awaitable, Callable
from typing import Any

from attrs import frozen

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.store import Publication
from quiesce.storage.disk import durable
from quiesce.storage.folder.draft import FolderDraft
from quiesce.storage.folder.reader import manifest_bytes
from quiesce.storage.folder.root import Root

log = logger("quiesce.storage")

LOOK_AGAIN_S = 1.0
# These errors mean that the final name holds nothing, or something that is not our snapshot.
_SOMETHING_ELSE = {errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EINVAL, errno.EFBIG}


@frozen
class Publisher:
    """Publishes drafts. `off_loop(function, *arguments)` runs disk work in a thread."""

    root: Root
    off_loop: Callable[..., Awaitable[Any]]

    async def publish(self, draft: FolderDraft) -> Publication:
        """Publish the draft, and poll until the outcome is known. Disk errors are not raised."""
        why = await self.off_loop(self._rename, draft)
        published = await self._until_known(draft)
        is_durable = published and await self.off_loop(self._make_durable, draft)
        return Publication(published, is_durable, "" if published else why)

    async def _until_known(self, draft: FolderDraft) -> bool:
        """Poll until it is certain whether the draft was published, and return that."""
        while True:
            published: bool | None = await self.off_loop(self._outcome, draft)
            if published is not None:
                return published
            await asyncio.sleep(LOOK_AGAIN_S)

    def _rename(self, draft: FolderDraft) -> str:
        """Try the rename, and return the reason if it appears to have failed, or else "".

        It is skipped if a newer controller has taken over, which can happen when the lock is not
        visible across hosts (F6).
        """
        try:
            newest = self.root.newest_incarnation()
            if newest > draft.fence.incarnation:
                why = f"controller {newest} took {self.root.path} over: this one is to be ended"
                log.error("%s is not published: %s", draft.id, why)
                return why
            self._move(draft)
            durable.point("renamed")
        except OSError as error:
            log.warning("%s: looking what became of the rename: %s", draft.id, error)
            return str(error)
        return ""

    def _outcome(self, draft: FolderDraft) -> bool | None:
        """Return True if published, False if it never will be, or None if that is unknown."""
        try:
            if self._is_there(draft):
                return True
            if self._claim(draft):
                return False
            # The folder has already moved, by a late rename or by a newer controller's sweep.
            there = self._is_there(draft)
            self.root.newest_incarnation()  # raises if the root is gone, as with a lost mount
            return there
        except OSError as error:
            log.warning("%s: not known yet whether it is published: %s", draft.id, error)
            return None

    def _move(self, draft: FolderDraft) -> None:
        """Rename the draft's folder to the snapshot's id, without overwriting."""
        durable.rename_noreplace(draft.path, self.root.path / draft.id)

    def _claim(self, draft: FolderDraft) -> bool:
        """Make publishing impossible, or return False if the draft has already moved."""
        return self.root.claim(draft.name)

    def _is_there(self, draft: FolderDraft) -> bool:
        """Return whether our manifest is under the final name. Raises OSError if unknown."""
        try:
            data = manifest_bytes(self.root.path / draft.id)
        except OSError as error:
            if error.errno in _SOMETHING_ELSE:
                return False
            raise
        return hashlib.sha256(data).hexdigest() == draft.digest

    def _make_durable(self, draft: FolderDraft) -> bool:
        """Fsync the root and return whether that succeeded. It is never retried (F1)."""
        try:
            durable.fsync_root(self.root.path)
        except OSError as error:
            log.warning("%s is published, but not known to be durable: %s", draft.id, error)
            self.root.doubtful.add(draft.id)
            return False
        durable.point("parent_synced")
        return True
