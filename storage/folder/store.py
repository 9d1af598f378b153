"""FolderStore: snapshots as folders below one root (specs/folder.md).

    tmp_000003-000012_<nonce>  --publish-->  snapshot_000003-000012
    either  --claim-->  trash_...  -->  deleted

Each coroutine does its disk work in a thread, one at a time. A caller that is cancelled leaves
the thread to finish; `close` waits for it before it lets the root go.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.store import Fence, Publication
from quiesce.storage.base.store import BaseStore
from quiesce.storage.disk import durable
from quiesce.storage.folder.access import Access
from quiesce.storage.folder.draft import FolderDraft
from quiesce.storage.folder.executor import DiskExecutor
from quiesce.storage.folder.key import key_of
from quiesce.storage.folder.location import root_path
from quiesce.storage.folder.publish import Publisher
from quiesce.storage.folder.root import Root
from quiesce.storage.format import names
from quiesce.storage.parts.log import Log

log = logger("quiesce.storage")
T = TypeVar("T")

CLOSE_WAIT_S = 10.0


class FolderStore(BaseStore[FolderDraft]):
    """The `Store` of fsm/ports/store.py on a file system.

    root: the folder that holds the snapshots; made if missing, its parent must exist. `~` is
    expanded and a relative path is made absolute now. A path that cannot be meant, such as a
    snapshot or a URL, raises ValueError (F5.5, F5.6).
    keep_latest: how many durable snapshots stay, at least 1; engines say it to `prune` themselves.
    access: for whom everything is that is made in the root, whatever the umask is: its owner
    ("private"), or also the group of the root, to read ("group") or to write too ("group_write",
    for Gym servers and trainers of several users); setgid is kept (F7).
    key: signs every manifest (HMAC-SHA256); without its signature nothing is loaded (F3.2). Bytes,
    or the path of a file with mode 0600; None: QUIESCE_KEY, or else QUIESCE_KEY_FILE, if set.

    Errors are OSError naming step and path, and `SnapshotRejected` naming file and reason.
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
        super().__init__(Root(path, access, key_of(key, path)), keep_latest)
        self._logs: dict[str, Log] = {}
        self._unused: set[str] = set()  # by the last snapshot
        self._executor = DiskExecutor()
        self._publisher = Publisher(self._root, self._run)

    @property
    def access(self) -> Access:
        return self._root.access

    @property
    def root(self) -> Path:
        return self._root.path

    async def _run(self, function: Callable[..., T], *arguments: Any) -> T:
        return await self._executor.run(function, *arguments)

    async def close(self) -> None:
        """Let the root go, after every thread has ended, or 10 s. Safe to repeat.

        A publish whose outcome is still unknown is cancelled; the next start decides it. A part
        that is being written is given up: the thread that writes it ends with an OSError at its
        next record. What still runs after 10 s is named in a warning; it can publish nothing (F6).
        """
        for task in self._publishing:
            task.cancel()
        if left := await self._executor.end(self._publishing, CLOSE_WAIT_S):
            log.warning("%s is let go; left running: %s", self.root, ", ".join(left))
        self._logs.clear()  # open files keep a volume from being unmounted
        self._root.release()

    def _new_draft(self, fence: Fence) -> FolderDraft:
        draft = FolderDraft(self.root, fence, self._executor.parts, self._logs)
        if durable.exists(self.root / draft.id):  # since the fence was given out
            raise FileExistsError(errno.EEXIST, names.said_of([draft.id]), str(self.root))
        durable.make_directory(draft.path, self._root.modes.directory)
        durable.point("begun")
        return draft

    def _seal(self, draft: FolderDraft, body: Mapping[str, Any]) -> None:
        super()._seal(draft, body)
        unused = self._logs.keys() - draft.carried
        for name in unused & self._unused:
            self._logs.pop(name, None)  # two snapshots were without it
        self._unused = unused

    async def _rename(self, draft: FolderDraft) -> Publication:
        return await self._publisher.publish(draft)

    def _prune(self, kept_anchors: frozenset[int], keep: int) -> None:
        self._root.empty_trash()
        super()._prune(kept_anchors, keep)

    def _begin_restore(self, chosen: str | None) -> None:
        self._logs.clear()  # what comes back may have the keys and versions of what is left
        super()._begin_restore(chosen)
