"""The low-level file operations of the storage package.

Each does one thing, and names its step and path when it fails. The caller is responsible for their
order (F1). No write or fsync is retried, because after a failed fsync the kernel may report success
for data that was lost.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import secrets
import signal
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

from quiesce.util import portable
from quiesce.util.logs import logger

log = logger("quiesce.storage")


_RENAME_NOREPLACE, _AT_FDCWD = 1, -100
_libc = ctypes.CDLL(None, use_errno=True)

_ENOTSUPP = 524  # a kernel-internal errno that network file systems leak
_UNSUPPORTED = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOTSUP, _ENOTSUPP)
DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_NEW = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
# O_NONBLOCK avoids hanging on a FIFO that was put in place of a file.
_READ = os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK
# Errors that mean the file system has no hard links, or can no longer link this file.
_NO_LINK = (*_UNSUPPORTED, errno.EACCES, errno.EMLINK, errno.ENOENT, errno.EPERM, errno.EXDEV)
_NO_UNNAMED = (*_UNSUPPORTED, errno.EISDIR, errno.ENOENT)
_NO_ATTRIBUTES = (*_UNSUPPORTED, errno.EPERM)
# EPERM comes from the seccomp filter of old containers.
_NO_NOREPLACE = (*_UNSUPPORTED, errno.EPERM)
_NO_LOCKS = (*_UNSUPPORTED, errno.ENOLCK)
_HOW_TO_LOCK = (
    "this file system gives no locks (flock). Mount Lustre with -o flock or -o localflock; for NFS "
    "start its lock daemon (rpc.statd), or mount with -o vers=4 or -o local_lock=flock; or put the "
    "folder on another file system"
)
SHARED = 0o660  # the bits of a folder's mode that its files inherit

_RETRY_PAUSES_S = (0.01, 0.05, 0.25)


def renameat2(source: str, target: str) -> int:
    """Rename with RENAME_NOREPLACE, and return 0 or the errno.

    Python has no rename that refuses to overwrite.
    """
    if not hasattr(_libc, "renameat2"):  # glibc before 2.28, older musl
        return errno.ENOSYS
    done: int = _libc.renameat2(
        _AT_FDCWD, os.fsencode(source), _AT_FDCWD, os.fsencode(target), _RENAME_NOREPLACE
    )
    return ctypes.get_errno() if done else 0


def crash_point(name: str) -> None:
    """Kill this process if QUIESCE_CRASH_AT equals `name`. Crash tests use these points."""
    if os.environ.get("QUIESCE_CRASH_AT") == name:
        os.kill(os.getpid(), signal.SIGKILL)


@contextlib.contextmanager
def error_context(what: str, path: object) -> Iterator[None]:
    """Add the step's name and path to any OSError that the block raises, keeping its errno."""
    try:
        yield
    except OSError as error:
        why = error.strerror or str(error)
        raise OSError(error.errno or errno.EIO, f"{what}: {why}", str(path)) from error


@contextlib.contextmanager
def _ignoring(codes: tuple[int, ...]) -> Iterator[None]:
    """Suppress an OSError whose errno is in `codes`."""
    try:
        yield
    except OSError as error:
        if error.errno not in codes:
            raise


@cache
def _warn_once(message: str) -> None:
    log.warning("%s", message)


# -- directories -------------------------------------------------------------------------------


def make_directory(path: Path, mode: int = 0o700) -> None:
    """Create a directory with exactly this mode, ignoring the umask. Its parent must exist."""
    with error_context("make directory", path):
        _make(path, mode)


def _make(path: Path | str, mode: int, directory_fd: int | None = None) -> None:
    """Create a directory with exactly this mode, ignoring the umask."""
    os.mkdir(path, mode & 0o777, dir_fd=directory_fd)
    with closing(os.open(path, DIRECTORY, dir_fd=directory_fd)) as fd:
        set_fd_mode(fd, mode)


def set_mode(path: Path, mode: int, directory_fd: int | None = None) -> None:
    """Set a file's mode, unless another user owns it. Symlinks are refused.

    If `directory_fd` is given, the last component of `path` is opened relative to it.
    """
    name = path if directory_fd is None else path.name
    with error_context("set mode", path), closing(os.open(name, _READ, dir_fd=directory_fd)) as fd:
        set_fd_mode(fd, mode)


def inherited_mode(directory: Path | int) -> int:
    """Return the mode for a new folder inside `directory`.

    If `directory` is setgid, its owner and group permissions are inherited. Otherwise the mode is
    0o700. Other users never get access (F7).
    """
    mode = os.stat(directory).st_mode
    return mode & (stat.S_ISGID | 0o770) if mode & stat.S_ISGID else 0o700


def set_fd_mode(fd: int, mode: int) -> None:
    """Set an open file's mode, unless another user owns it or the file system has no modes.

    The setgid bit is preserved, so that new files still belong to the root's group.
    """
    status = os.fstat(fd)
    wanted = mode | status.st_mode & stat.S_ISGID
    if status.st_uid == os.geteuid() and stat.S_IMODE(status.st_mode) != wanted:
        with _ignoring(_NO_ATTRIBUTES):
            os.fchmod(fd, wanted)


def names_in(path: Path) -> list[str]:
    """Return the sorted names of a directory's entries."""
    with error_context("list directory", path):
        return sorted(os.listdir(path))


def fsync_directory(path: Path) -> None:
    """Make a directory's entries durable.

    Do not retry after an OSError: a second fsync can succeed although data was lost (F1).
    """
    with error_context("fsync directory", path), closing(os.open(path, DIRECTORY)) as fd:
        _fsync_entries(fd)


def fsync_root(path: Path) -> None:
    """Fsync the folder that holds all snapshots, or its parent. `path` may be a symlink (F5.2)."""
    fd = open_below(path, ())
    with error_context("fsync directory", path), closing(fd):
        _fsync_entries(fd)


def _fsync_entries(fd: int) -> None:
    """Fsync an open directory, or warn once if the file system cannot (F1.7).

    For example, SMB mounts and folders shared with a virtual machine cannot fsync directories.
    """
    with _ignoring(_UNSUPPORTED):
        os.fsync(fd)
        portable.flush_drive(fd)
        return
    _warn_once(
        "the file system of the job's folder cannot fsync directories, so whether a snapshot "
        "survives a power cut depends on the file server"
    )


def open_below(root: Path, parts: tuple[str, ...], *, make_from: int | None = None) -> int:
    """Open the directory `root/parts...` without following any symlink below `root` (F5).

    Each component is opened relative to the previous one. That is a portable form of
    openat2(RESOLVE_BENEATH | RESOLVE_NO_SYMLINKS). No component may be ".." or contain "/", so get
    `parts` from `names.split_path`. `root` itself may be a symlink.

    Missing components from index `make_from` on are created, all with the mode inherited from the
    directory above them. The caller closes the returned descriptor.
    """
    # Retry, because another user's umask can lock us out between that user's mkdir and chmod.
    for pause_s in () if make_from is None else _RETRY_PAUSES_S:
        try:
            return _open_below(root, parts, make_from)
        except PermissionError:
            time.sleep(pause_s)
    return _open_below(root, parts, make_from)


def _open_below(root: Path, parts: tuple[str, ...], make_from: int | None) -> int:
    """Open the directory `root/parts...` without following symlinks, and return its descriptor.

    Missing components from the index `make_from` on are created.
    """
    mode = None  # Read only once, because a directory still being created has the wrong mode.
    with error_context("open directory", root):
        fd = os.open(root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    for index, part in enumerate(parts):
        with closing(fd), error_context("open directory", root.joinpath(*parts[: index + 1])):
            if make_from is not None and index >= make_from:
                mode = mode or inherited_mode(fd)
                with contextlib.suppress(FileExistsError):
                    _make(part, mode, fd)
            fd = os.open(part, DIRECTORY, dir_fd=fd)
    return fd


def refresh_lookup(path: Path) -> None:
    """Clear a network file system's cached "not found" for `path` and its parents.

    Listing a directory bypasses that cache, and so does trying to create the name.
    """
    for folder in (*reversed(path.parents), path):
        with contextlib.suppress(OSError):
            if not os.path.lexists(folder) and folder.name in os.listdir(folder.parent):
                os.mkdir(folder, 0o700)  # It exists, so this fails.


# -- files -------------------------------------------------------------------------------------


def create_file(path: Path | str, directory_fd: int | None = None, mode: int | None = None) -> int:
    """Create a file and return its descriptor. Raises FileExistsError.

    If `directory_fd` is given, the last component of `path` is created relative to it. `mode`
    ignores the umask. By default it is derived from the folder's, and gives others no access.
    """
    with error_context("create file", path):
        if mode is None:
            folder = Path(path).parent if directory_fd is None else directory_fd
            mode = inherited_mode(folder) & SHARED
        name = path if directory_fd is None else Path(path).name
        fd = os.open(name, _NEW, mode, dir_fd=directory_fd)
        with close_on_error(fd):
            set_fd_mode(fd, mode)
    return fd


def append_to(path: Path | str, directory_fd: int) -> int:
    """Reopen the last component of `path` for appending, relative to `directory_fd`."""
    with error_context("open again", path):
        return os.open(Path(path).name, _READ | os.O_RDWR | os.O_APPEND, dir_fd=directory_fd)


def unnamed_file(directory_fd: int, path: Path) -> int:
    """Create an anonymous file on this folder's file system, and return its descriptor.

    The file disappears with its last descriptor, however the process ends. Without O_TMPFILE, as on
    NFS, it has a hidden name in this folder until then.
    """
    with error_context("create a file in", path):
        with _ignoring(_NO_UNNAMED):
            flags = os.O_RDWR | os.O_CLOEXEC | portable.unnamed_file_flag()
            return os.open(".", flags, 0o600, dir_fd=directory_fd)
        name = f"unnamed_{secrets.token_hex(8)}"
        fd = os.open(name, _NEW, 0o600, dir_fd=directory_fd)
        with close_on_error(fd):
            os.unlink(name, dir_fd=directory_fd)
        return fd


def link(fd: int, name: str, directory_fd: int) -> bool:
    """Hard-link an open file into a directory, or return False if it must be copied instead.

    Raises OSError, including FileExistsError, for errors that do not just mean "cannot link".
    """
    with error_context("link", name):
        try:
            os.link(portable.path_to(fd), name, dst_dir_fd=directory_fd, follow_symlinks=True)
        except OSError as error:
            if error.errno in _NO_LINK:
                return False
            raise
        set_fd_mode(fd, inherited_mode(directory_fd) & SHARED)
    return True


def is_linked_as(fd: int, name: str, directory_fd: int | None) -> bool:
    """Return whether a directory is known to hold this open file under `name`."""
    with contextlib.suppress(OSError):
        return os.path.samestat(os.lstat(name, dir_fd=directory_fd), os.fstat(fd))
    return False


def read_open_file(fd: int, path: object, limit_bytes: int = sys.maxsize) -> Iterator[bytes]:
    """Yield an open file's content in chunks, from the beginning up to `limit_bytes`."""
    offset = 0
    with error_context("read", path):
        while chunk := os.pread(fd, min(1 << 20, limit_bytes - offset), offset):
            yield chunk
            offset += len(chunk)


def is_named_file(fd: int, size_bytes: int) -> bool:
    """Return whether an open file has at least this size, and a name, which linking requires."""
    with contextlib.suppress(OSError):
        status = os.fstat(fd)
        return status.st_nlink > 0 and status.st_size >= size_bytes
    return False


def is_shorter(fd: int, size_bytes: int) -> bool:
    """Return whether an open file is known to have less than this size."""
    with contextlib.suppress(OSError):
        return os.fstat(fd).st_size < size_bytes
    return False


def duplicate(fd: int, path: object) -> int:
    """Return a duplicate of the descriptor."""
    with error_context("open again", path):
        return os.dup(fd)


def write_all(fd: int, data: bytes | bytearray | memoryview, path: object) -> None:
    """Write all of `data`, continuing after short writes."""
    rest = memoryview(data)
    with error_context("write", path):
        while rest:
            rest = rest[os.write(fd, rest) :]


def fsync_and_close(fd: int, path: object) -> None:
    """Make a file's data durable, and close it even if the fsync fails."""
    with error_context("fsync file", path):
        try:
            os.fsync(fd)
            portable.flush_drive(fd)
        finally:
            os.close(fd)


def close(fd: int) -> None:
    """Close a descriptor and ignore errors. Use it for files that were read, fsynced or dropped."""
    with contextlib.suppress(OSError):
        os.close(fd)


def fsync_file(path: Path) -> None:
    """Fsync a file that other code wrote."""
    with error_context("open file", path):
        fd = os.open(path, _READ)
    fsync_and_close(fd, path)


def write_file(path: Path, data: bytes, mode: int | None = None) -> None:
    """Create, write and fsync a new file. `mode` and errors are as for `create_file`."""
    fd = create_file(path, mode=mode)
    with close_on_error(fd):
        write_all(fd, data, path)
    fsync_and_close(fd, path)


def read_chunks(name: str, directory_fd: int | None = None) -> Iterator[bytes]:
    """Yield a file's content in chunks. Raises OSError for a symlink or a non-regular file."""
    with error_context("read", name):
        fd = os.open(name, _READ, dir_fd=directory_fd)
        with closing(fd):
            if not stat.S_ISREG(os.fstat(fd).st_mode):
                raise OSError(errno.EINVAL, "not a regular file")
            while chunk := os.read(fd, 1 << 20):
                yield chunk


def open_file(name: str, directory_fd: int) -> int:
    """Return a descriptor for reading. It does not follow a link."""
    with error_context("read", name):
        return os.open(name, _READ, dir_fd=directory_fd)


def is_own_file(fd: int, size_bytes: int) -> bool:
    """Return whether this is a file of at least that size whose mode this process may set."""
    status = os.fstat(fd)
    is_own = status.st_uid == os.geteuid()
    return is_own and stat.S_ISREG(status.st_mode) and status.st_size >= size_bytes


def read_file(path: Path | str, limit_bytes: int, directory_fd: int | None = None) -> bytes:
    """Return the content of a small file. Raises OSError(EFBIG) above `limit_bytes`."""
    data = bytearray()
    for chunk in read_chunks(str(path), directory_fd):
        data += chunk
        if len(data) > limit_bytes:
            raise OSError(errno.EFBIG, f"the file is longer than {limit_bytes} bytes", str(path))
    return bytes(data)


def remove_file(path: Path) -> None:
    with error_context("delete", path):
        os.unlink(path)


def remove_below(root: Path, parts: tuple[str, ...]) -> None:
    """Delete the file `root/parts...` without following a link below `root`."""
    with (
        closing(open_below(root, parts[:-1])) as fd,
        error_context("delete", root.joinpath(*parts)),
    ):
        os.unlink(parts[-1], dir_fd=fd)


def stat_path(path: Path) -> os.stat_result:
    """Stat a root or a file in it. This follows symlinks, because a root may be one."""
    with error_context("look at", path):
        return os.stat(path)


def exists(path: Path) -> bool:
    """Return whether the name exists, even as a dangling link. Raises OSError if unknown."""
    with error_context("look at", path), contextlib.suppress(FileNotFoundError):
        os.lstat(path)
        return True
    return False


def set_modified(path: Path, since_epoch_s: float) -> None:
    """Set a file's modification time, if the file system allows it."""
    with error_context("set time", path), _ignoring(_NO_ATTRIBUTES):
        os.utime(path, (since_epoch_s, since_epoch_s), follow_symlinks=False)


# -- renaming and locking ----------------------------------------------------------------------


def rename_noreplace(source: Path, target: Path) -> None:
    """Rename without overwriting. Raises FileExistsError or OSError(ENOTEMPTY).

    If libc or the file system (NFS, some FUSE) lacks RENAME_NOREPLACE, this warns once, checks for
    the target, and then renames. The fallback is safe because only one process writes snapshots to
    a folder, and their ids are never reused (F6).
    """
    with error_context("rename", f"{source} -> {target}"):
        code = renameat2(os.fspath(source), os.fspath(target))
        if code in _NO_NOREPLACE:
            _warn_once(
                f"{target.parent} does not support RENAME_NOREPLACE. Checking for the target "
                "before each rename instead"
            )
            if exists(target):
                raise OSError(errno.EEXIST, os.strerror(errno.EEXIST))
            os.rename(source, target)
        elif code:
            raise OSError(code, os.strerror(code))


def replace_content(fd: int, data: bytes, path: object) -> None:
    """Overwrite an informational file, without making it durable."""
    with error_context("write", path):
        os.ftruncate(fd, 0)
        os.pwrite(fd, data, 0)


def lock_file(path: Path, mode: int) -> int:
    """Lock a file exclusively, creating it if needed. Raises BlockingIOError if it is held."""
    with error_context("lock", path):
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, mode)
        with close_on_error(fd):
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                if error.errno in _NO_LOCKS:
                    raise OSError(error.errno, f"{error.strerror}: {_HOW_TO_LOCK}") from error
                if error.errno == errno.EACCES:
                    why = f"{error.strerror} (on SMB: it is in use by another process)"
                    raise OSError(error.errno, why) from error
                raise
            set_fd_mode(fd, mode)
    return fd


@contextlib.contextmanager
def close_on_error(fd: int) -> Iterator[None]:
    """Close the descriptor if the block raises."""
    try:
        yield
    except BaseException:
        close(fd)
        raise


@contextlib.contextmanager
def closing(fd: int) -> Iterator[int]:
    """Close the descriptor after the block, ignoring errors. Use it for directories and reads."""
    try:
        yield fd
    finally:
        close(fd)


def begin_writeback(fd: int, offset: int, size_bytes: int) -> None:
    """Hint that the kernel should start writing this range to disk. Nothing is guaranteed.

    On Linux, POSIX_FADV_DONTNEED starts writeback and never drops pages that are still dirty.
    """
    with contextlib.suppress(OSError):
        portable.drop_from_cache(fd, offset, size_bytes)


# -- cancelling writes -----------------------------------------------------------------------------
# A closed descriptor's number is soon reused, so a write in flight could go to the wrong file.


class CancellableLock:
    """A lock to hold around each operation, which any thread can cancel without blocking.

    Args:
        cleanup: Releases the resources. It is called after `cancel`, as soon as the lock is free,
            and may be called more than once.
    """

    def __init__(self, cleanup: Callable[[], None]) -> None:
        self._cleanup = cleanup
        self._work = threading.Lock()
        self._cancelled = False

    def check(self) -> None:
        """Raise OSError(ECANCELED) if the lock was cancelled."""
        if self._cancelled:
            raise OSError(
                errno.ECANCELED,
                "the write was cancelled, because its save has ended or its store is closed",
            )

    def cancel(self) -> None:
        """Let the operation in flight finish, and refuse all later ones."""
        self._cancelled = True
        self._clean_up_if_cancelled_and_idle()

    def idle(self, within_s: float) -> bool:
        """Wait until the lock is free, and return False on a timeout."""
        if not self._work.acquire(timeout=within_s):
            return False
        self._work.release()
        return True

    def __enter__(self) -> None:
        self._work.acquire()
        try:
            self.check()
        except OSError:
            self.__exit__()
            raise

    def __exit__(self, *_: object) -> None:
        self._work.release()
        self._clean_up_if_cancelled_and_idle()

    def _clean_up_if_cancelled_and_idle(self) -> None:
        # `cancel` sets the flag before it tries the lock, and a worker checks the flag after it
        # releases the lock. So at least one of them calls `cleanup`.
        if self._cancelled and self._work.acquire(blocking=False):
            try:
                self._cleanup()
            finally:
                self._work.release()
