"""Gives a run temporary names that repeat in the next run of its history.

A run keeps its temporary files in one folder, which is named after the history's seed, and locks
that folder. The folder has the sticky bit for as long as nothing else may need its contents. So an
unlocked folder with that bit was left by a process that has died, and is moved aside. Any other
folder stays where it is, and the run takes random names.

A job keeps these folders in one place through all its restarts, because prompts and states name
them. An empty file beside such a folder names that job, which deletes what is left at its end.
"""

from __future__ import annotations

import base64
import contextlib
import fcntl
import functools
import hashlib
import os
import re
import shutil
import stat
import tempfile
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextvars import Context
from pathlib import Path

from quiesce.storage.disk import durable

_PERMANENT = 0o711  # A command that runs as another user has to reach what it is given.
_REPLACEABLE = _PERMANENT | stat.S_ISVTX
_FOLDER_NAME = re.compile(r"/(q[a-z2-7]{10})\b")
MAX_RETAINED = 64
PLACE_FILE = ".temp_place"  # in a job's folder; it has the path of that place
_LOCKED: dict[str, _Folder] = {}  # by name
# The folders of cancelled runs stay locked, because a cache of this process may be in one of them.
_RETAINED = deque["_Folder"]()
_job_suffix = ""  # of the files that name this process's job
_places: dict[str, str] = {}  # the place of this process's job, by the temporary folder


class _Folder:
    """An exclusive lock on one of this user's folders. The constructor raises OSError."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.name = os.path.basename(path)
        self.moved_aside = ""  # where the dead process's folder of this name is now
        self._fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        with durable.close_on_error(self._fd):
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            status = os.fstat(self._fd)
            if status.st_uid != os.geteuid() or not os.path.samestat(status, os.lstat(path)):
                raise FileExistsError(path)
        self.is_replaceable = bool(status.st_mode & stat.S_ISVTX)

    def make_permanent(self) -> None:
        with contextlib.suppress(OSError):
            os.chmod(self.path, _PERMANENT)

    def unlock(self) -> None:
        _LOCKED.pop(self.name, None)
        os.close(self._fd)


class TemporaryFiles:
    """The temporary names and paths of one run. Any of its threads may use this.

    Args:
        seed: What the names derive from, or "" if the run gets those of plain Python.
    """

    def __init__(self, seed: str) -> None:
        self._seed = seed
        self._folder: _Folder | None = None
        # The garbage collector does not track dicts of strings.
        self._paths: dict[str, None] = {}
        self._counts: dict[str, int] = {}
        self._lock = threading.RLock()

    def folder(self, parent: str) -> str | None:
        """Return the run's folder for `parent`, if it can have one. The first call creates it."""
        with self._lock:
            if self._folder is None and self._seed:
                path = os.path.join(place_for(parent), f"q{_letters(self._seed)[:10]}")
                try:
                    self._folder = Context().run(_claim, path)
                except OSError:
                    self._seed = ""
                else:
                    self.add(path)
            if self._folder is None or not os.path.isdir(self._folder.path):
                return None
            return self._folder.path

    @property
    def path(self) -> str:
        """The real path of the run's folder, or "" while it has none."""
        folder = self._folder
        return "" if folder is None else os.path.realpath(folder.path)

    def roots(self) -> list[str]:
        """Return the real paths that the run owns, without those below them."""
        return list(self._paths.copy())

    def reclaim(self, path: str) -> bool:
        """Get the folder at this path for saved files, and return whether that was possible."""
        self.folder(tempfile.gettempdir())
        if self._folder is None or self.path != path:
            return False
        if self._folder.moved_aside:  # The restore recreates what it holds.
            shutil.rmtree(self._folder.moved_aside, ignore_errors=True)
            _disown(self._folder.moved_aside)
            self._folder.moved_aside = ""
        return True

    def names(self, series: str) -> Iterator[str]:
        """Yield the next names of a series, which no other series affects."""
        while True:
            with self._lock:
                count = self._counts.get(series, 0) + 1
                self._counts[series] = count
            yield _letters(f"{self._seed}:{series}:{count}")[:8]

    def add(self, path: str) -> None:
        """Count this path, and everything below it, as the run's own."""
        path = os.path.realpath(path)
        if not self.owns(path):
            self._paths[path] = None

    def owns(self, real_path: str) -> bool:
        while real_path and real_path not in self._paths:
            real_path = real_path.rpartition("/")[0]
        return bool(real_path)

    def exist(self) -> bool:
        """Return whether the run has a temporary file or folder now."""
        root = self._folder and os.path.realpath(self._folder.path)
        paths = filter(os.path.lexists, self._paths.copy())
        return any(path != root or os.listdir(path) for path in paths)

    def are_named_in(self, texts: Iterable[bytes]) -> bool:
        names = [os.fsencode(os.path.basename(path)) for path in self._paths.copy()]
        return bool(names) and any(name in text for text in texts for name in names)

    def note_result(self) -> None:
        """Keep the job from deleting the folder, even if this process dies before `close`."""
        if (folder := self._folder) is not None:
            _disown(folder.path)

    def close(self, *, has_result: bool) -> None:
        """Give up the folder once the run's code has ended. A result may name what is left."""
        with self._lock:
            folder = self._folder
            self._folder = None
            self._seed = ""
        if folder is None:
            return
        if has_result:
            _disown(folder.path)
        try:
            os.rmdir(folder.path)
        except OSError:
            if not has_result:
                _RETAINED.append(folder)
                if len(_RETAINED) <= MAX_RETAINED:
                    return
                folder = _RETAINED.popleft()
            folder.make_permanent()
        else:
            _disown(folder.path)
        folder.unlock()


def note_shared(path: str) -> None:
    """Protect the run's folder that contains this path, if any, as another run writes there."""
    for found in _FOLDER_NAME.finditer(path):
        _disown(path[: found.end()])
        if folder := _LOCKED.get(found[1]):
            folder.make_permanent()


def place_for(temporary_folder: str) -> str:
    """Return where runs keep their folders, if `tempfile` would use this one."""
    return _places.get(temporary_folder, temporary_folder)


def job_name(root: Path) -> str:
    return _letters(os.path.realpath(root))[:10]


def choose_place(root: Path) -> None:
    """Record the temporary folder as the place of a job's runs, unless an earlier start has.

    The job's own folder would not do, because a command there could find the user's repository.
    """
    with contextlib.suppress(OSError), (root / PLACE_FILE).open("xb") as file:
        file.write(os.fsencode(tempfile.gettempdir()))


def place_of(root: Path) -> Path:
    """Return the recorded place of the job in `root`. Raises OSError."""
    if not (recorded := durable.read_file(root / PLACE_FILE, limit_bytes=1 << 12)):
        raise FileNotFoundError(root / PLACE_FILE)
    return root.absolute() / os.fsdecode(recorded).rstrip("\r\n")


@contextlib.contextmanager
def in_place_of(root: Path) -> Iterator[None]:
    """Give the runs in the block the temporary paths of the job in `root`, if that is possible."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            if not (place := place_of(root)).is_dir():
                place.mkdir(_PERMANENT, parents=True, exist_ok=True)
                stack.callback(_remove_if_empty, place)
            # Its owner could replace the folders in it.
            if place.stat().st_uid in (0, os.geteuid()) and os.access(place, os.W_OK | os.X_OK):
                _places[tempfile.gettempdir()] = str(place)
                stack.callback(_places.clear)
        yield


def _remove_if_empty(folder: Path) -> None:
    with contextlib.suppress(OSError):
        folder.rmdir()


@contextlib.contextmanager
def cleaning_up(root: Path) -> Iterator[None]:
    """Delete, after the block, the folders of this job's runs that have ended without a result.

    Its workers must be forked within the block, and have ended by then.
    """
    global _job_suffix  # noqa: PLW0603
    _job_suffix = f".{job_name(root)}"
    with in_place_of(root):
        try:
            yield
        finally:
            with contextlib.suppress(OSError):
                for marker in Path(place_for(tempfile.gettempdir())).glob(f"q*{_job_suffix}"):
                    _delete(str(marker.with_suffix("")))


def _delete(path: str) -> None:
    with contextlib.suppress(OSError):
        with contextlib.suppress(FileNotFoundError), _unused(path):
            shutil.rmtree(path)
        _disown(path)


def _own(path: str) -> None:
    if _job_suffix:
        with contextlib.suppress(OSError):
            os.close(os.open(path + _job_suffix, os.O_CREAT | os.O_EXCL, 0o600))


def _disown(path: str) -> None:
    if _job_suffix:
        with contextlib.suppress(OSError):
            Context().run(os.unlink, path + _job_suffix)


def _letters(text: str) -> str:
    return base64.b32encode(hashlib.sha256(f"tempfile:{text}".encode()).digest()).decode().lower()


def _claim(path: str) -> _Folder:
    """Create and lock an empty folder. Raises OSError if something may still use that path."""
    aside = ""
    if os.path.lexists(path):
        with _unused(path) as left:
            if not left.is_replaceable:
                raise FileExistsError(path)
            aside = f"{path}-{os.urandom(4).hex()}"
            _own(aside)
            os.rename(path, aside)
    if os.path.dirname(path) in _places.values():  # Other servers of the job may have removed it.
        os.makedirs(os.path.dirname(path), _PERMANENT, exist_ok=True)
    os.mkdir(path, _PERMANENT)
    folder = _Folder(path)
    folder.moved_aside = aside
    _LOCKED[folder.name] = folder
    _own(path)
    os.chmod(path, _REPLACEABLE)
    return folder


@contextlib.contextmanager
def _unused(path: str) -> Iterator[_Folder]:
    """Lock a folder for the block. Raises OSError if a process may still use it."""
    left = _Folder(path)
    name = left.name.partition("-")[0]  # Processes know it by the name that it had at first.
    try:
        if name in _folders_in_use(int(time.monotonic())):
            raise FileExistsError(path)
        yield left
    finally:
        left.unlock()


@functools.lru_cache(maxsize=1)
def _folders_in_use(_second: int) -> frozenset[str]:
    """Return the names of the folders that a process works in, or was given when it started.

    A killed run's children may still write there by path. The runs of a restore share one search.
    """
    names = set[str]()
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            for part in ("cmdline", "environ"):
                names.update(_FOLDER_NAME.findall(os.fsdecode((process / part).read_bytes())))
            names.update(_FOLDER_NAME.findall(os.readlink(process / "cwd")))
    return frozenset(names)
