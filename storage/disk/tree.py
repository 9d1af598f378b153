"""Operations on directory trees, and on many files in parallel."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import stat
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import wait
from functools import partial
from pathlib import Path

from quiesce.storage.disk import durable
from quiesce.util.daemons import DAEMONS

MAX_THREADS = 16
QUICK_S = 0.01  # about one fsync on a slow disk, or all of a part's fsyncs on a fast one

MAX_LEVELS = 100  # the maximum nesting depth, since a walk holds one descriptor per level
NOT_A_FILE = -1  # the size reported for a symlink, FIFO or other special file


# -- parallel calls --------------------------------------------------------------------------------
# A journaling file system merges concurrent fsyncs into one commit, whereas sequential ones each
# wait for their own. On a fast disk that wait is negligible, and the threads cost more.


def run_all[T](calls: Sequence[Callable[[], T]]) -> list[T]:
    """Run the calls in sequence for up to `QUICK_S`, and then the rest in parallel.

    Returns their results in order, or raises the first error.
    """
    results, end_s = list[T](), time.monotonic() + QUICK_S
    while len(results) < len(calls) and time.monotonic() < end_s:
        results.append(calls[len(results)]())
    return results + run_parallel(calls[len(results) :])


def run_parallel[T](calls: Sequence[Callable[[], T]]) -> list[T]:
    """Run the calls in threads and return their results in order.

    If one fails, its error is raised only after all have finished.
    """
    slots = threading.Semaphore(MAX_THREADS)

    def run_in_slot(call: Callable[[], T]) -> T:
        """Run the call, then free its slot for the next thread."""
        try:
            return call()
        finally:
            slots.release()

    results = []
    try:
        for call in calls[1:]:
            slots.acquire()
            results.append(DAEMONS.submit(run_in_slot, call))
        mine = [call() for call in calls[:1]]  # This thread would otherwise be idle.
        return mine + [future.result() for future in results]
    finally:
        wait(results)


# -- directory trees -------------------------------------------------------------------------------


def set_modes(path: Path, mode: int, opened_fd: int | None = None) -> None:
    """Set the mode of a tree, without execute bits on files and skipping other users' entries.

    Pass `opened_fd` if the folder is already open, since its path may name something else by now.
    """
    for files, _, fd in _walk(path, opened_fd):
        for file, _ in files:
            durable.set_mode(file, mode & durable.SHARED, fd)
        durable.set_fd_mode(fd, mode)


def fsync_tree(path: Path) -> None:
    """Fsync `path` and every directory below it."""
    run_all(directory_fsyncs(path))


def directory_fsyncs(path: Path) -> list[Callable[[], None]]:
    """Return one fsync function for `path`, and one for each directory below it."""
    return [partial(durable.fsync_directory, directory) for _, directory, _ in _walk(path)]


def files_below(path: Path, opened_fd: int | None = None, *, strict: bool = True) -> dict[str, int]:
    """Return the size in bytes of every file below `path`, by relative path.

    A symlink, FIFO or other special file raises OSError if `strict`, and is otherwise listed as
    `NOT_A_FILE`. `opened_fd` is as for `set_modes`.
    """
    found = (file for files, _, _ in _walk(path, opened_fd, strict=strict) for file in files)
    return {file.relative_to(path).as_posix(): size_bytes for file, size_bytes in found}


def move_within(folder: Path, source: str, target: str) -> None:
    """Rename a file below `folder` without following symlinks, creating the target's parents."""
    old, new = Path(folder.name, source), Path(folder.name, target)
    with (
        durable.closing(durable.open_below(folder.parent, old.parent.parts)) as old_fd,
        durable.closing(durable.open_below(folder.parent, new.parent.parts, make_from=1)) as new_fd,
        durable.error_context("move", folder / source),
    ):
        os.rename(old.name, new.name, src_dir_fd=old_fd, dst_dir_fd=new_fd)


def replace_file(folder: Path, name: str, data: bytes) -> None:
    """Replace a file atomically and durably. It keeps its mode and, under sudo, its owner."""
    new = folder / f"{name}.new"
    folder_fd = durable.open_below(folder.parent, (folder.name,))
    with durable.closing(folder_fd), durable.error_context("replace", folder / name):
        old = os.stat(name, dir_fd=folder_fd, follow_symlinks=False)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(new.name, dir_fd=folder_fd)
        fd = durable.create_file(new, folder_fd, old.st_mode & 0o666)
        with durable.close_on_error(fd):
            if os.geteuid() == 0 and os.fstat(fd).st_uid != old.st_uid:
                os.fchown(fd, old.st_uid, old.st_gid)
            durable.write_all(fd, data, new)
        durable.fsync_and_close(fd, new)
        os.rename(new.name, name, src_dir_fd=folder_fd, dst_dir_fd=folder_fd)
    durable.fsync_directory(folder)


def _walk(
    path: Path, opened_fd: int | None = None, *, strict: bool = True
) -> Iterator[tuple[list[tuple[Path, int]], Path, int]]:
    """Yield (files with sizes, path, descriptor) for each directory, deepest first.

    `opened_fd` is a descriptor of `path`, if that is already open. With `strict`, a symlink or
    special file raises OSError. Each directory is opened relative to its parent, so a symlink that
    replaces it is never followed (F5.2).
    """
    with durable.error_context("list directory", path):
        fd = os.open(path if opened_fd is None else ".", durable.DIRECTORY, dir_fd=opened_fd)
    with durable.closing(fd):
        yield from _walk_below(path, fd, MAX_LEVELS, strict=strict)


def _walk_below(
    path: Path, fd: int, levels: int, *, strict: bool
) -> Iterator[tuple[list[tuple[Path, int]], Path, int]]:
    """Yield (files with sizes, path, descriptor) for the open directory `fd` and those below.

    The deepest come first. Raises OSError beyond `levels` levels, or for a special file if
    `strict`.
    """
    if not levels:
        raise OSError(
            errno.ELOOP, f"folders are nested more than {MAX_LEVELS} levels deep", str(path)
        )
    files: list[tuple[Path, int]] = []
    with durable.error_context("list directory", path):
        names = sorted(os.listdir(fd))
    for name in names:
        child = path / name
        with durable.error_context("look at", child):
            status = os.stat(name, dir_fd=fd, follow_symlinks=False)
        if stat.S_ISDIR(status.st_mode):
            with durable.error_context("open directory", child):
                child_fd = os.open(name, durable.DIRECTORY, dir_fd=fd)
            with durable.closing(child_fd):
                yield from _walk_below(child, child_fd, levels - 1, strict=strict)
        elif stat.S_ISREG(status.st_mode):
            files.append((child, status.st_size))
        elif not strict:
            files.append((child, NOT_A_FILE))
        else:
            raise OSError(errno.EINVAL, "neither a file nor a directory", str(child))
    yield files, path, fd


def remove_tree(path: Path) -> None:
    """Delete as much of a folder as possible, and raise OSError if anything remains.

    Rename the folder with `names.trash_name` first, so that a crash cannot leave half a snapshot
    under a valid name (F4).
    """
    with durable.error_context("delete", path):
        try:
            shutil.rmtree(path, ignore_errors=True)
            if durable.exists(path):
                shutil.rmtree(path)  # raises the reason
        except RecursionError:
            raise OSError(
                errno.ELOOP, "the folders are nested too deep. Delete them with rm -rf"
            ) from None
