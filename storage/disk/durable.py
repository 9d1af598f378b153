"""File operations: every one of this package is one of these.

Each does one thing and names its step and path when it fails. They decide nothing; the order in
which they run is the caller's (F1). Nothing here retries: after a failed fsync the kernel may
report success for data that is gone, so a second answer means nothing.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import secrets
import signal
import stat
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from quiesce.fsm.ports.logs import logger
from quiesce.storage.disk.renameat2 import renameat2 as _renameat2

log = logger("quiesce.storage")
_ENOTSUPP = 524  # the kernel's own code, which network file systems let through
_UNSUPPORTED = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, _ENOTSUPP)
DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_NEW = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
# O_NONBLOCK: a FIFO in the place of a file must be refused, not waited for.
_READ = os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK
# What a file system answers that has no hard links, or none of this file (any more).
_NO_LINK = (*_UNSUPPORTED, errno.EACCES, errno.EMLINK, errno.ENOENT, errno.EPERM, errno.EXDEV)
_NO_UNNAMED = (*_UNSUPPORTED, errno.EISDIR, errno.ENOENT)
_NO_ATTRIBUTES = (*_UNSUPPORTED, errno.EPERM)
_NO_NOREPLACE = (*_UNSUPPORTED, errno.EPERM)  # EPERM: from the seccomp filter of an old container
_NO_LOCKS = (*_UNSUPPORTED, errno.ENOLCK)
_HOW_TO_LOCK = (
    "this file system gives no locks (flock). Mount Lustre with -o flock or -o localflock; for NFS "
    "start its lock daemon (rpc.statd), or mount with -o vers=4 or -o local_lock=flock; or put the "
    "root on another file system"
)
SHARED = 0o660  # of a folder's mode, what its files have too


def point(name: str) -> None:
    """A labelled place for crash tests: with QUIESCE_CRASH_AT=name this process kills itself."""
    if os.environ.get("QUIESCE_CRASH_AT") == name:
        os.kill(os.getpid(), signal.SIGKILL)


_RETRY_PAUSES_S = (0.01, 0.05, 0.25)


@contextlib.contextmanager
def step(what: str, path: object) -> Iterator[None]:
    """Give an OSError raised inside the name of its step and its path; the class stays."""
    try:
        yield
    except OSError as error:
        why = error.strerror or str(error)
        raise OSError(error.errno or errno.EIO, f"{what}: {why}", str(path)) from error


@contextlib.contextmanager
def _ignoring(codes: tuple[int, ...]) -> Iterator[None]:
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
    """Make one new directory, with this mode whatever the umask is. Its parent must exist."""
    with step("make directory", path):
        _make(path, mode)


def _make(path: Path | str, mode: int, directory_fd: int | None = None) -> None:
    os.mkdir(path, mode & 0o777, dir_fd=directory_fd)
    with opened(os.open(path, DIRECTORY, dir_fd=directory_fd)) as fd:
        set_mode_of(fd, mode)


def set_mode(path: Path, mode: int, directory_fd: int | None = None) -> None:
    """Of one file; what is another user's stays as it is. Refuses links. directory_fd: its folder;
    only the last name of `path` counts then."""
    name = path if directory_fd is None else path.name
    with step("set mode", path), opened(os.open(name, _READ, dir_fd=directory_fd)) as fd:
        set_mode_of(fd, mode)


def mode_in(directory: Path | int) -> int:
    """The mode of a folder that is made in this one: the group may use it only where it may use
    this one and setgid says that this one is the group's (F7), others never."""
    mode = os.stat(directory).st_mode
    return mode & (stat.S_ISGID | 0o770) if mode & stat.S_ISGID else 0o700


def set_mode_of(fd: int, mode: int) -> None:
    """setgid stays, or files would leave the group of their root. Where the file system keeps no
    modes, or the file is another user's, nothing changes."""
    status = os.fstat(fd)
    wanted = mode | status.st_mode & stat.S_ISGID
    if status.st_uid == os.geteuid() and stat.S_IMODE(status.st_mode) != wanted:
        with _ignoring(_NO_ATTRIBUTES):
            os.fchmod(fd, wanted)


def names_in(path: Path) -> list[str]:
    with step("list directory", path):
        return sorted(os.listdir(path))


def fsync_directory(path: Path) -> None:
    """Make the entries of a directory durable. Raises OSError; never call it again then (F1)."""
    with step("fsync directory", path), opened(os.open(path, DIRECTORY)) as fd:
        _fsync_entries(fd)


def fsync_root(path: Path) -> None:
    """As `fsync_directory`, of a root or its parent: the operator's, which may be links (F5.2)."""
    fd = open_below(path, ())
    with step("fsync directory", path), opened(fd):
        _fsync_entries(fd)


def _fsync_entries(fd: int) -> None:
    """Some file systems (SMB, folders shared with a virtual machine) have no such call (F1.7)."""
    with _ignoring(_UNSUPPORTED):
        os.fsync(fd)
        return
    _warn_once(
        "the file system of the snapshot root cannot fsync directories: whether a snapshot "
        "survives a power cut is up to its server"
    )


def open_below(root: Path, parts: tuple[str, ...], *, make_from: int | None = None) -> int:
    """A descriptor of the directory `root/parts...`, opened without following a link below root.

    One component after another, each relative to the descriptor before it (F5): portable, and
    as tight as openat2(RESOLVE_BENEATH | RESOLVE_NO_SYMLINKS) as long as no part is ".." or has
    a "/" in it, which `names.check_parts` refuses. `root` itself is the operator's and may be a
    link. make_from: make missing components from this index on, all with the mode of the
    directory above them. The caller closes the descriptor.
    """
    # Between another user's mkdir and its chmod, that user's umask keeps us out of the directory.
    for pause_s in () if make_from is None else _RETRY_PAUSES_S:
        try:
            return _open_below(root, parts, make_from)
        except PermissionError:
            time.sleep(pause_s)
    return _open_below(root, parts, make_from)


def _open_below(root: Path, parts: tuple[str, ...], make_from: int | None) -> int:
    mode = None  # It is read once, because a directory that is being made has the wrong one.
    with step("open directory", root):
        fd = os.open(root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    for index, part in enumerate(parts):
        with opened(fd), step("open directory", root.joinpath(*parts[: index + 1])):
            if make_from is not None and index >= make_from:
                mode = mode or mode_in(fd)
                with contextlib.suppress(FileExistsError):
                    _make(part, mode, fd)
            fd = os.open(part, DIRECTORY, dir_fd=fd)
    return fd


def refresh_lookup(path: Path) -> None:
    """Make a network file system forget that it has not found `path`, or a folder above it.

    A listing bypasses its cache of missing names, and so does the attempt to create one.
    """
    for folder in (*reversed(path.parents), path):
        with contextlib.suppress(OSError):
            if not os.path.lexists(folder) and folder.name in os.listdir(folder.parent):
                os.mkdir(folder, 0o700)  # It exists, so this fails.


# -- files -------------------------------------------------------------------------------------


def create_file(path: Path | str, directory_fd: int | None = None, mode: int | None = None) -> int:
    """A descriptor of a new file. Raises FileExistsError. directory_fd: its folder; only the last
    name of `path` counts then. mode: whatever the umask is; None: for whom its folder is, and never
    for others."""
    with step("create file", path):
        if mode is None:
            folder = Path(path).parent if directory_fd is None else directory_fd
            mode = mode_in(folder) & SHARED
        name = path if directory_fd is None else Path(path).name
        fd = os.open(name, _NEW, mode, dir_fd=directory_fd)
        with or_closed(fd):
            set_mode_of(fd, mode)
    return fd


def append_to(path: Path | str, directory_fd: int) -> int:
    """A descriptor of a file that was made and closed. Only the last name of `path` counts."""
    with step("open again", path):
        return os.open(Path(path).name, _READ | os.O_RDWR | os.O_APPEND, dir_fd=directory_fd)


def unnamed_file(directory_fd: int, path: Path) -> int:
    """A descriptor of a new file without a name, in the file system of this folder. It is gone
    with its last descriptor, whatever ends the process. Where that is not known (NFS), it has a
    hidden name in this folder until then."""
    with step("create a file in", path):
        with _ignoring(_NO_UNNAMED):
            return os.open(".", os.O_RDWR | os.O_TMPFILE | os.O_CLOEXEC, 0o600, dir_fd=directory_fd)
        name = f"unnamed_{secrets.token_hex(8)}"
        fd = os.open(name, _NEW, 0o600, dir_fd=directory_fd)
        with or_closed(fd):
            os.unlink(name, dir_fd=directory_fd)
        return fd


def link(fd: int, name: str, directory_fd: int) -> bool:
    """Give an open file one more name. False where that is not to be had: then copy it. Raises
    FileExistsError, and OSError for anything that says more than "no links here"."""
    with step("link", name):
        try:
            os.link(f"/proc/self/fd/{fd}", name, dst_dir_fd=directory_fd, follow_symlinks=True)
        except OSError as error:
            if error.errno in _NO_LINK:
                return False
            raise
        set_mode_of(fd, mode_in(directory_fd) & SHARED)
    return True


def content_of(fd: int, path: object) -> Iterator[bytes]:
    """The content of an open file from its beginning, piece by piece."""
    offset = 0
    with step("read", path):
        while chunk := os.pread(fd, 1 << 20, offset):
            yield chunk
            offset += len(chunk)


def has_name(fd: int) -> bool:
    """False also where nobody can tell: it cannot be linked then."""
    with contextlib.suppress(OSError):
        return os.fstat(fd).st_nlink > 0
    return False


def opened_again(fd: int, path: object) -> int:
    """One more descriptor of an open file."""
    with step("open again", path):
        return os.dup(fd)


def write_all(fd: int, data: bytes | bytearray | memoryview, path: object) -> None:
    """Write everything, however short the single writes are."""
    rest = memoryview(data)
    with step("write", path):
        while rest:
            rest = rest[os.write(fd, rest) :]


def fsync_and_close(fd: int, path: object) -> None:
    """Make a file's data durable and close it; closed also when the fsync fails."""
    with step("fsync file", path):
        try:
            os.fsync(fd)
        finally:
            os.close(fd)


def close(fd: int) -> None:
    """Close a descriptor of which no data can be lost: read, fsynced, or given up."""
    with contextlib.suppress(OSError):
        os.close(fd)


def fsync_file(path: Path) -> None:
    """fsync a file that somebody else wrote."""
    with step("open file", path):
        fd = os.open(path, _READ)
    fsync_and_close(fd, path)


def write_file(path: Path, data: bytes, mode: int | None = None) -> None:
    """A new file with this content, fsynced; mode: as `create_file`. Raises FileExistsError."""
    fd = create_file(path, mode=mode)
    with or_closed(fd):
        write_all(fd, data, path)
    fsync_and_close(fd, path)


def chunks_of(name: str, directory_fd: int | None = None) -> Iterator[bytes]:
    """The content of a file, piece by piece. Refuses links and what is not a file."""
    with step("read", name):
        fd = os.open(name, _READ, dir_fd=directory_fd)
        with opened(fd):
            if not stat.S_ISREG(os.fstat(fd).st_mode):
                raise OSError(errno.EINVAL, "not a file")
            while chunk := os.read(fd, 1 << 20):
                yield chunk


def open_file(name: str, directory_fd: int) -> int:
    """Return a descriptor for reading. It does not follow a link."""
    with step("read", name):
        return os.open(name, _READ, dir_fd=directory_fd)


def is_own_file(fd: int, size_bytes: int) -> bool:
    """Return whether this is a file of that size whose mode this process may set."""
    status = os.fstat(fd)
    is_own = status.st_uid == os.geteuid()
    return is_own and stat.S_ISREG(status.st_mode) and status.st_size == size_bytes


def read_file(path: Path | str, limit_bytes: int, directory_fd: int | None = None) -> bytes:
    """The content of a small file. Raises OSError(EFBIG) above `limit_bytes`."""
    data = bytearray()
    for chunk in chunks_of(str(path), directory_fd):
        data += chunk
        if len(data) > limit_bytes:
            raise OSError(errno.EFBIG, f"longer than {limit_bytes} bytes", str(path))
    return bytes(data)


def remove_file(path: Path) -> None:
    with step("delete", path):
        os.unlink(path)


def remove_below(root: Path, parts: tuple[str, ...]) -> None:
    """Delete the file `root/parts...` without following a link below `root`."""
    with opened(open_below(root, parts[:-1])) as fd, step("delete", root.joinpath(*parts)):
        os.unlink(parts[-1], dir_fd=fd)


def status_of(path: Path) -> os.stat_result:
    """Of a root, which may be a link, or of a file in it."""
    with step("look at", path):
        return os.stat(path)


def exists(path: Path) -> bool:
    """Is there anything by this name, even a dangling link? Raises OSError when it is unknown."""
    with step("look at", path), contextlib.suppress(FileNotFoundError):
        os.lstat(path)
        return True
    return False


def set_modified(path: Path, since_epoch_s: float) -> None:
    """Of a copy: when the original was written, where the file system lets us say so."""
    with step("set time", path), _ignoring(_NO_ATTRIBUTES):
        os.utime(path, (since_epoch_s, since_epoch_s), follow_symlinks=False)


# -- renaming and locking ----------------------------------------------------------------------


def rename_noreplace(source: Path, target: Path) -> None:
    """Rename, never over something. Raises FileExistsError (or OSError ENOTEMPTY).

    Where libc or the file system (NFS, some FUSE) lacks RENAME_NOREPLACE, the fallback is to
    look first and rename then, with a warning: nobody else makes that name, since a root has
    one writer and ids are never used twice (F6).
    """
    with step("rename", f"{source} -> {target}"):
        code = _renameat2(os.fspath(source), os.fspath(target))
        if code in _NO_NOREPLACE:
            _warn_once(f"{target.parent}: no RENAME_NOREPLACE here; looking first instead")
            if exists(target):
                raise OSError(errno.EEXIST, os.strerror(errno.EEXIST))
            os.rename(source, target)
        elif code:
            raise OSError(code, os.strerror(code))


def replace_content(fd: int, data: bytes, path: object) -> None:
    """Overwrite a note for people (not durable; nobody relies on it)."""
    with step("write", path):
        os.ftruncate(fd, 0)
        os.pwrite(fd, data, 0)


def lock_file(path: Path, mode: int) -> int:
    """Take the exclusive lock on a file, made if missing. Raises BlockingIOError if it is taken."""
    with step("lock", path):
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, mode)
        with or_closed(fd):
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                if error.errno in _NO_LOCKS:
                    raise OSError(error.errno, f"{error.strerror}: {_HOW_TO_LOCK}") from error
                if error.errno == errno.EACCES:
                    why = f"{error.strerror} (on SMB: it is in use by another process)"
                    raise OSError(error.errno, why) from error
                raise
            set_mode_of(fd, mode)
    return fd


@contextlib.contextmanager
def or_closed(fd: int) -> Iterator[None]:
    """Nobody gets a descriptor if what follows its opening fails."""
    try:
        yield
    except BaseException:
        close(fd)
        raise


@contextlib.contextmanager
def opened(fd: int) -> Iterator[int]:
    """Of a directory, or of a file that is read: closing it says nothing about what was done."""
    try:
        yield fd
    finally:
        close(fd)
