"""Notes on disk which steps of a rollout have begun to use a connection.

A snapshot cannot show what a run did afterwards. So each rollout with such steps has a file with
their call numbers, which is synced before they begin. A run continues on what those steps have set
up only if its journal has all their outcomes. A missing file proves nothing, so errors are ignored.

A step that asks for its key adds a line with that key and a digest of its inputs. The next run may
then repeat it, but must do so before any other step. Calls to an attached tool are noted in
the same way. A step that is expected to ask begins with such a line, whose key is empty. If no
other follows, the step has not got its key, and may be repeated provided that it asks first.

A copy of that file lacks what the run did later. No program can copy a file's change time, and
renaming a folder or mounting it elsewhere leaves that time alone. So a second file gets a *stamp*
after each line: the first file's inode and change time, and the beginning of the run's journal.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import re
import threading
from contextvars import Context
from pathlib import Path
from time import time  # the real one: patches leave this package alone

from quiesce.storage.disk import durable
from quiesce.storage.journal.journal import Beginning, Record
from quiesce.storage.journal.saved_calls import is_user_step

FOLDER = ".steps"
MAX_AGE_S = 7 * 24 * 3600  # for the file of a killed rollout that no job has continued
MAX_BYTES = 1 << 20
MAX_STAMPS_BYTES = 16 << 20
_KEY_LINE = re.compile(rb"(\d+):([0-9a-f]{32}|):([0-9a-f]{16}|)")


class StepMarks:
    """The file of one rollout, as one of its runs uses it. Any thread may use this.

    Args:
        beginning: That of the run's journal. It changes when the rollout runs again.
        saved: The journal that the run continues, if any.
        skips_steps: Whether it continues after a crash, and takes steps from that journal.

    Attributes:
        may_lack_step: Whether the lost run may have begun a step that the journal lacks.
        is_copy: Whether the file was copied, so that another job may still use its sessions.
        is_own: Whether this folder's lost run has left the file, and so its sessions are open.
        keyless: The steps that this run has begun without a key.
    """

    def __init__(
        self,
        root: Path,
        rollout_id: str,
        beginning: Beginning,
        saved: Record | None,
        *,
        skips_steps: bool,
    ) -> None:
        self._root = root
        self._name = hashlib.sha256(f"{rollout_id} {beginning.seed}".encode()).hexdigest()[:32]
        self._stamps_name = f"{self._name}.stamps"
        self._beginning = beginning
        self._lock = threading.Lock()
        self._exists = self._is_closed = False
        self._keys: dict[tuple[int, str], str] = {}  # of the steps to repeat, by number and inputs
        self.is_copy = False
        self.is_own = False
        self.keyless: set[int] = set()
        if saved is not None:
            Context().run(self._take_over, saved, skips_steps=skips_steps)
        self.may_lack_step = skips_steps and not self._exists

    @property
    def forbids_new_step(self) -> bool:
        """Whether a server may have had a call that this run has neither replayed nor repeated."""
        return self.may_lack_step or bool(self._keys)

    @property
    def has_marks(self) -> bool:
        return self._exists

    def take_key(self, number: int, inputs: str) -> str | None:
        """Return the key of the interrupted step that this one repeats, or None if there is none.

        The key is empty if that step had yet to ask for it.
        """
        return self._keys.pop((number, inputs), None)

    def add(self, number: int) -> None:
        """Durably note that a step begins. This blocks."""
        self.keyless.add(number)
        self._add_line(f"{number}")

    def add_key(self, number: int, key: str, inputs: str) -> None:
        """Do the same for a step that may be repeated with this key."""
        self.keyless.discard(number)
        self._add_line(f"{number}:{key}:{inputs}")

    def _add_line(self, line: str) -> None:
        with self._lock:
            if self._is_closed or self.may_lack_step:
                return
            try:
                Context().run(self._append, f"{line}\n".encode())
            except OSError:
                self._is_closed = True
                Context().run(self._remove)

    def add_in_child(self, number: int) -> None:
        """Do the same in a forked process, whose copy of the lock may be held."""
        self._lock = threading.Lock()
        self.add(number)

    def close(self) -> None:
        """Delete the file as the run ends, because its clean-up may have undone those steps."""
        with self._lock:
            self._is_closed = True
            if self._exists:
                Context().run(self._remove)

    def _take_over(self, saved: Record, *, skips_steps: bool) -> None:
        """Continue the lost run's file if it fits the journal, and otherwise delete it."""
        with (
            contextlib.suppress(OSError),
            durable.closing(durable.open_below(self._root, (FOLDER,))) as folder,
        ):
            identity = self._identity(folder)
            self.is_copy = True
            stamps = durable.read_file(self._stamps_name, MAX_STAMPS_BYTES, folder)
            # A command such as `chmod` changes the time too, but not the inode.
            self.is_own = stamps.startswith(identity[: identity.index(b":") + 1])
            self.is_copy = not self.is_own
            # Otherwise the file is of other sessions, as if the rollout has run again elsewhere.
            if skips_steps and _stamp(identity, saved.beginning) in stamps:
                lines = durable.read_file(self._name, MAX_BYTES, folder).split()
                if self._beginning != saved.beginning:
                    self._write(folder, self._stamps_name, _stamp(identity, self._beginning))
                self._exists = self._has_only_steps_of(saved, lines)
        if not self._exists:
            self._keys.clear()
            if not (self.is_copy and skips_steps):  # The run that replaces this one must see that.
                self._remove()

    def _has_only_steps_of(self, saved: Record, lines: list[bytes]) -> bool:
        ended = {
            b"%d" % each.number
            for each in saved.entries
            if (is_user_step(each) and each.outcome) or each.revision is not None
        }
        matches = map(_KEY_LINE.fullmatch, lines)
        interrupted = [found for found in matches if found and found[1] not in ended]
        keyed = {
            found[1]: ((int(found[1]), found[3].decode()), found[2].decode())
            for found in interrupted
        }
        # A step that the journal lacks is known only by its inputs, and its successors not at all.
        unknown = [inputs for (n, inputs), _ in keyed.values() if n > len(saved.entries)]
        if unknown and (len(keyed) > 1 or not unknown[0]):
            return False
        self._keys = dict(keyed.values())
        begun = {line.partition(b":")[0] for line in lines}
        return bool(lines) and ended.issuperset(begun - keyed.keys())

    def _append(self, line: bytes) -> None:
        with durable.closing(durable.open_below(self._root, (FOLDER,), make_from=0)) as folder:
            if not self._exists:
                self._exists = True
                for name in (self._name, self._stamps_name):
                    with contextlib.suppress(FileExistsError):  # The process of a step has made it.
                        durable.close(durable.create_file(name, folder))
            self._write(folder, self._name, line)
            self._write(folder, self._stamps_name, _stamp(self._identity(folder), self._beginning))
            # This comes last, so that a kill during it leaves no line without a stamp.
            for name in (self._name, self._stamps_name):
                with durable.closing(durable.append_to(name, folder)) as file:
                    os.fsync(file)
        _remove_old_files(self._root)

    @staticmethod
    def _write(folder: int, name: str, line: bytes) -> None:
        with durable.closing(durable.append_to(name, folder)) as file:
            durable.write_all(file, line, name)

    def _identity(self, folder: int) -> bytes:
        """Return what tells the file from a copy. Other hosts have other device numbers."""
        # NFS may answer `stat` from its cache, but not after `open`.
        with durable.closing(durable.append_to(self._name, folder)) as file:
            status = os.fstat(file)
        return b"%d:%d:" % (status.st_ino, status.st_ctime_ns)

    def _remove(self) -> None:
        for name in (self._name, self._stamps_name):
            with contextlib.suppress(OSError):
                durable.remove_below(self._root, (FOLDER, name))


def _stamp(identity: bytes, beginning: Beginning) -> bytes:
    return b"%s%d\n" % (identity, beginning.wall_us)


@functools.cache
def _remove_old_files(root: Path) -> None:
    with (
        contextlib.suppress(OSError),
        durable.closing(durable.open_below(root, (FOLDER,))) as folder,
    ):
        for entry in list(os.scandir(folder)):
            with contextlib.suppress(OSError):
                if time() - entry.stat(follow_symlinks=False).st_mtime > MAX_AGE_S:
                    os.unlink(entry.name, dir_fd=folder)
