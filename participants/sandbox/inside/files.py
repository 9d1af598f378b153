"""Lists, reads and writes a sandbox's files from inside it, where its links lead nowhere else.

Paths travel as Latin-1, so that any bytes can be a name. A `top` is a saved folder. On an overlay
it comes with its `upper` and `lower` folders; elsewhere a baseline lists the image.
"""

from __future__ import annotations

import base64
import contextlib
import errno
import hashlib
import marshal
import os
import re
import stat
import time
import zlib
from collections.abc import Iterator

TYPE_CHECKING = False  # importing typing would slow down every start
if TYPE_CHECKING:
    from typing import Any

    Message = dict[str, Any]
    Listing = dict[bytes, tuple[bool, Any]]  # of the image, by name: is it a folder, and its mark
    Change = tuple[bytes, "os.stat_result | None", str]  # the path, what is there, what was there

CHUNK_BYTES = 1 << 20
PAGES = 256
KINDS = {stat.S_IFREG: "file", stat.S_IFDIR: "dir", stat.S_IFLNK: "link", stat.S_IFIFO: "fifo"}
VARYING = (b".git", b"__pycache__")  # differ between two copies of one image
TEMPORARY = "/tmp/.quiesce"  # ours, where any user may write; never saved


def text(raw: bytes) -> str:
    return raw.decode("latin-1")


def raw(path: str) -> bytes:
    return path.encode("latin-1")


def _stamp(status: os.stat_result) -> tuple[int, ...]:
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_mode


def _mark(path: bytes, status: os.stat_result) -> object:
    """Equal as long as nothing changes that is saved. What a folder holds speaks for itself."""
    if stat.S_ISDIR(status.st_mode):
        return status.st_mode, status.st_uid, status.st_gid, _xattrs(path)
    return _stamp(status)


def _mounts() -> set[bytes]:
    with open("/proc/self/mountinfo", "rb") as table:
        points = [line.split(b" ")[4] for line in table]
    return {re.sub(rb"\\([0-7]{3})", lambda of: bytes([int(of[1], 8)]), at) for at in points}


def _foreign(tops: list[Message]) -> set[bytes]:
    """What is mounted below a top is not part of it, and neither is another top."""
    return _mounts() | {raw(TEMPORARY)} | {raw(top["path"]) for top in tops}


# -- the image ------------------------------------------------------------------------------------


def begin(request: Message, _: bytes) -> tuple[Message, bytes]:
    """Lists the image before anything changes it. Its digest covers names and sizes in the
    workspace, which is the first top."""
    tops, digest = request["tops"], hashlib.sha256()
    baseline: dict[bytes, Listing] = {}
    foreign, workspace = _foreign(tops), raw(tops[0]["path"])
    for top in tops[1:]:
        os.makedirs(raw(top["path"]), exist_ok=True)
    for top in tops if request["baseline"] else tops[:1]:
        folders = [(raw(top["path"]), top is tops[0])]
        while folders:
            folder, counts = folders.pop()
            baseline[folder] = listing = {}
            for name in sorted(os.listdir(folder)):
                if (path := folder + b"/" + name) in foreign:
                    continue
                status, counted = os.lstat(path), counts and name not in VARYING
                is_dir = stat.S_ISDIR(status.st_mode)
                listing[name] = is_dir, _mark(path, status)
                if is_dir:
                    folders.append((path, counted))
                elif counted:
                    digest.update(b"%s\0%d\0" % (path[len(workspace) :], status.st_size))
    if request["baseline"]:
        with open(request["baseline"], "wb") as file:
            file.write(marshal.dumps(baseline))
    return {"image": digest.hexdigest()}, b""


# -- what differs from the image ------------------------------------------------------------------


def scan(request: Message, _: bytes) -> tuple[Message, bytes]:
    """Everything that differs from the image, in pages by folder. Of a page whose digest is
    `known`, only that digest. A file with several names belongs to the first top that has one."""
    baseline: dict[bytes, Listing] = {}
    if request["baseline"]:
        with open(request["baseline"], "rb") as file:
            baseline = marshal.loads(file.read())
    foreign, now_ns = _foreign(request["tops"]), time.time_ns()
    changes = [one for top in request["tops"] for one in sorted(_changes(top, baseline, foreign))]
    first: dict[tuple[int, int], bytes] = {}  # of the names of each hard-linked file
    pages: dict[int, list[Any]] = {}
    for path, status, was in changes:
        same, stamp = path, None
        if status is not None:
            if status.st_nlink > 1 and stat.S_ISREG(status.st_mode):
                same = first.setdefault((status.st_dev, status.st_ino), path)
            stamp = (*_stamp(status), _is_fresh(status, now_ns) and now_ns)
        page = zlib.crc32(path.rpartition(b"/")[0]) % PAGES
        pages.setdefault(page, []).append(((path, was, same, stamp), status))
    answer = {}
    for page, found in pages.items():
        digest = hashlib.sha256(marshal.dumps([key for key, _ in found], 2)).hexdigest()
        known = request["known"].get(str(page)) == digest
        seen = None if known else {text(key[0]): _seen(key, status) for key, status in found}
        answer[str(page)] = digest, seen
    return {"pages": answer}, b""


def _is_fresh(status: os.stat_result, now_ns: int) -> bool:
    """Another write within the same tick of the file system's clock would leave the same stamp."""
    tick_ns = 20_000_000 if status.st_ctime_ns % 1_000_000_000 else 2_000_000_000
    return abs(now_ns - status.st_ctime_ns) < tick_ns


def _changes(top: Message, baseline: dict[bytes, Listing], foreign: set[bytes]) -> Iterator[Change]:
    root, upper, lower = raw(top["path"]), raw(top["upper"]), raw(top["lower"])
    above_mounts = {at[:end] for at in foreign for end in range(len(at)) if at[end] == ord("/")}
    folders = [(b"", True)]
    while folders:
        below, in_image = folders.pop()
        image = baseline.get(root + below, {}) if in_image else {}
        if lower and in_image:
            entries = os.scandir(lower + below)
            image = {entry.name: (entry.is_dir(follow_symlinks=False), None) for entry in entries}
        names = set(os.listdir(root + below))
        looked_at = names.intersection(os.listdir(upper + below)) if upper else names
        for name in looked_at | (image.keys() - names):
            path, before = root + below + b"/" + name, image.get(name)
            was = "" if before is None else "dir" if before[0] else "other"
            if path in foreign:
                continue
            try:
                # An overlay gives two names of one file different inode numbers.
                status = os.lstat(upper + path[len(root) :] if upper and name in names else path)
            except FileNotFoundError:
                yield from [(path, None, was)] if was else []
                continue
            if stat.S_ISDIR(status.st_mode):
                folders.append((below + b"/" + name, was == "dir"))
            mark = before and before[1]
            if lower and was == "dir":
                original = lower + path[len(root) :]
                mark = _mark(original, os.lstat(original))
            unchanged = mark is not None and mark == _mark(path, status)
            if stat.S_ISSOCK(status.st_mode):  # means nothing without its process
                yield from [(path, None, was)] if was and not unchanged else []
            elif not unchanged and path not in above_mounts:
                yield path, status, was


def _seen(key: Any, status: os.stat_result | None) -> Message:
    path, was, same, stamp = key
    seen: Message = {"node": {**_node(path, same, status), "was": was}, "stamp": str(stamp)}
    size = seen["node"].get("size", 0)
    if status is not None and status.st_blocks * 512 < size:
        seen["sparse"] = list(_chunks_with_data(path, size))
    return seen


def _node(path: bytes, same: bytes, status: os.stat_result | None) -> Message:
    if status is None:
        return {"kind": "gone"}
    if same != path:
        return {"kind": "hard_link", "target": text(same)}
    kind = KINDS.get(stat.S_IFMT(status.st_mode))
    if kind is None:
        raise OSError(errno.ENOTSUP, "a device cannot be saved", path)
    node: Message = {"kind": kind, "owner": (status.st_uid, status.st_gid)}
    if kind == "link":
        return {**node, "target": text(os.readlink(path))}
    node.update(mode=stat.S_IMODE(status.st_mode), xattrs=_xattrs(path))
    if kind == "file":
        node.update(size=status.st_size, mtime_ns=status.st_mtime_ns)
    return node


def _xattrs(path: bytes) -> dict[str, str]:
    try:
        names = [name for name in os.listxattr(path) if name.startswith("user.")]
    except OSError:  # the file system has none
        return {}
    return {
        text(os.fsencode(name)): base64.b64encode(os.getxattr(path, name)).decode()
        for name in names
    }


def _chunks_with_data(path: bytes, size: int) -> Iterator[int]:
    offset = 0
    with open(path, "rb", buffering=0) as file:
        while offset < size:
            try:
                number = file.seek(offset, os.SEEK_DATA) // CHUNK_BYTES
            except OSError as error:
                if error.errno == errno.ENXIO:  # only a hole is left
                    return
                raise
            yield number
            offset = (number + 1) * CHUNK_BYTES


def read(request: Message, _: bytes) -> tuple[Message, bytes]:
    """Chunks of files, without the zeros at their ends."""
    pieces = []
    for path, number, length in request["chunks"]:
        fd = os.open(raw(path), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            pieces.append(os.pread(fd, length, number * CHUNK_BYTES).rstrip(b"\0"))
        finally:
            os.close(fd)
    return {"lengths": [len(piece) for piece in pieces]}, b"".join(pieces)


# -- putting files back ---------------------------------------------------------------------------


def write(request: Message, data: bytes) -> tuple[Message, bytes]:
    """Steps in their order: `make` a node, `fill` a chunk with the next bytes, `close` a node."""
    rest = memoryview(data)
    for step, path, what in request["steps"]:
        if step == "fill":
            number, length = what
            with open(raw(path), "r+b") as file:
                file.seek(number * CHUNK_BYTES)
                file.write(rest[:length])
            rest = rest[length:]
        else:
            (_make if step == "make" else _close)(raw(path), what)
    return {}, b""


def _make(path: bytes, node: Message) -> None:
    kind, is_dir = node["kind"], os.path.isdir(path) and not os.path.islink(path)
    if is_dir:
        if kind == "dir":
            os.chmod(path, 0o700)  # until it is closed
            return
        _remove_folder(path)
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        os.unlink(path)
    if kind != "gone":
        os.makedirs(os.path.dirname(path), exist_ok=True)
    if kind == "dir":
        os.mkdir(path, 0o700)
    elif kind == "link":
        os.symlink(raw(node["target"]), path)
    elif kind == "hard_link":
        os.link(raw(node["target"]), path)
    elif kind == "fifo":
        os.mkfifo(path)
    elif kind == "file":
        with open(path, "xb") as file:
            file.truncate(node.get("size", 0))


def _remove_folder(path: bytes) -> None:
    """Without recursion: a path has room for more folders than Python has for calls."""
    folders = [path]
    for folder in folders:
        os.chmod(folder, 0o700)
        for entry in list(os.scandir(folder)):
            (folders.append if entry.is_dir(follow_symlinks=False) else os.unlink)(entry.path)
    for folder in reversed(folders):
        os.rmdir(folder)


def _close(path: bytes, node: Message) -> None:
    if "owner" not in node:
        return
    status = os.lstat(path)
    if [status.st_uid, status.st_gid] != node["owner"]:
        os.lchown(path, *node["owner"])
    if node["kind"] != "link":
        for name in _xattrs(path):  # of a folder that stayed
            os.removexattr(path, raw(name))
        for name, value in node.get("xattrs", {}).items():
            os.setxattr(path, raw(name), base64.b64decode(value))
        os.chmod(path, node.get("mode", 0))  # after the owner and the data: both clear setuid
    if node["kind"] == "file":
        os.utime(path, ns=(node.get("mtime_ns", 0),) * 2)
