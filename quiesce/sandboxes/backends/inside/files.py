"""Lists, reads and writes a sandbox's files from inside, so that links cannot reach the host.

Paths are sent as Latin-1, so that a name can contain any bytes. A `top` is a folder that is saved
or watched. If it is one of our overlays, its `upper` and `lower` folders show what has changed.
Otherwise it is compared with a baseline listing of the image.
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
import zlib
from collections.abc import Iterator

TYPE_CHECKING = False  # importing typing would slow down every start
if TYPE_CHECKING:
    from typing import Any

    Message = dict[str, Any]
    Entries = dict[bytes, os.stat_result]  # of one folder, by name
    Excluded = dict[bytes, set[bytes]]  # names to skip, by folder
    # The path, its current status, and what the image has there.
    Change = tuple[bytes, "os.stat_result | None", str]
    # The path, whether the image has a folder there, and whether it is still that very folder.
    Subfolder = tuple[bytes, bool, bool]

CHUNK_BYTES = 1 << 20
PAGES = 256
KINDS = {
    stat.S_IFREG: "file",
    stat.S_IFDIR: "dir",
    stat.S_IFLNK: "link",
    stat.S_IFIFO: "fifo",
    stat.S_IFSOCK: "socket",
}
SAVED_XATTRS = ("user.", "system.posix_acl_", "security.capability")
VARYING = (b".git", b"__pycache__")  # differ between two copies of one image
TEMPORARY = "/tmp/.quiesce"  # our temporary folder, which any user can create; never saved


def text(raw: bytes) -> str:
    """Decode a path as Latin-1, so that any bytes can be sent in JSON."""
    return raw.decode("latin-1")


def raw(path: str) -> bytes:
    """Convert a Latin-1 path from a request back to its bytes."""
    return path.encode("latin-1")


def root_of(top: Message) -> bytes:
    """Return a tracked folder's path as bytes, without a trailing slash."""
    return raw(top["path"]).rstrip(b"/")


def stamp(status: os.stat_result) -> tuple[int, ...]:
    """Return the stat fields that show whether a file has changed."""
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_mode


def signature(path: bytes, status: os.stat_result) -> object:
    """Return a value to compare to detect a changed path. A folder's value ignores its contents."""
    if stat.S_ISDIR(status.st_mode):
        return status.st_mode, status.st_uid, status.st_gid, _xattrs(path)
    if stat.S_ISCHR(status.st_mode):  # using a device changes its times
        return status.st_mode, status.st_rdev
    return stamp(status)


def mounts() -> dict[bytes, bytes]:
    """Return the type of file system at each mount point."""
    with open("/proc/self/mountinfo", "rb") as table:
        rows = [(line.split(b" ")[4], line.partition(b" - ")[2].split()[0]) for line in table]
    return {re.sub(rb"\\([0-7]{3})", lambda of: bytes([int(of[1], 8)]), at): fs for at, fs in rows}


def excluded_names(request: Message) -> Excluded:
    """Return the names that a scan skips, by parent folder.

    They are mount points, ignored paths, and tracked folders, which are scanned separately.
    """
    tops = [raw(top["path"]) for top in request["tops"]]
    ignored = map(raw, (TEMPORARY, *request["ignored"]))
    excluded: Excluded = {}
    for path in (*mounts(), *ignored, *map(os.path.realpath, tops), *tops):
        folder, _, name = path.rpartition(b"/")
        excluded.setdefault(folder, set()).add(name)
    return excluded


def entries_of(folder: bytes, excluded: Excluded) -> Entries:
    """Return the `lstat` of each name in the folder, except those that `excluded` excludes."""
    entries, skipped = {}, excluded.get(folder, ())
    fd = os.open(folder or b"/", os.O_RDONLY | os.O_DIRECTORY)
    try:
        for name in os.listdir(folder or b"/"):
            if name not in skipped:
                try:
                    entries[name] = os.lstat(name, dir_fd=fd)
                except FileNotFoundError:
                    continue
    except OSError as error:
        raise OSError(error.errno, error.strerror, folder) from None
    finally:
        os.close(fd)
    return entries


# -- the baseline ---------------------------------------------------------------------------------


class Baseline:
    """A listing of the image as it was before the program started.

    Attributes:
        folders: For each folder, a hash of its entries, the names of its subfolders, and its
            marshalled entries, which a scan loads only if the hash differs. None if the folder
            cannot be read.
        links: The paths of each inode that has several hard links.
        tops: The `signature` of each top itself.
    """

    _in_memory: Baseline

    def __init__(self, stored: bytes = b"") -> None:
        self.folders: dict[bytes, tuple[int, list[bytes], bytes] | None]
        self.links: dict[int, list[bytes]]
        self.tops: dict[bytes, object]
        self.mounts: dict[bytes, bytes]
        parts: Any = marshal.loads(stored) if stored else ({}, {}, {}, mounts())
        self.folders, self.links, self.tops, self.mounts = parts

    def store(self, path: str) -> None:
        """Keep the listing in a file, or in this process if `path` is empty."""
        Baseline._in_memory = self
        if path:
            with open(path, "wb") as file:
                marshal.dump((self.folders, self.links, self.tops, self.mounts), file)

    @classmethod
    def load(cls, path: str) -> Baseline:
        """Return the listing that was stored under `path`."""
        if not path:
            return cls._in_memory
        with open(path, "rb") as file:
            return cls(file.read())

    def add_top(self, top: Message) -> None:
        """Record the metadata of `top`, a folder at which scans start, but not of its contents."""
        path = _stat_path(top)
        self.tops[path] = signature(path, os.lstat(path))

    def add_folder(self, folder: bytes, entries: Entries | None) -> None:
        """Record a folder's entries and hard links. None marks the folder as unreadable."""
        if entries is None:
            self.folders[folder] = None
            return
        listed, subfolders = {}, []
        for name, status in entries.items():
            path, is_dir = folder + b"/" + name, stat.S_ISDIR(status.st_mode)
            listed[name] = is_dir, signature(path, status), status.st_ino
            if is_dir:
                subfolders.append(name)
            elif status.st_nlink > 1:
                self.links.setdefault(status.st_ino, []).append(path)
        self.folders[folder] = hash_of(entries), subfolders, marshal.dumps(listed)

    def entries(self, folder: bytes) -> dict[bytes, tuple[bool, object, int]]:
        """Return (is a folder, `signature`, inode number) for each name in the folder."""
        known = self.folders.get(folder)
        return marshal.loads(known[2]) if known else {}

    def top_changes(self, top: Message) -> list[Change]:
        """Return the change of a tracked folder itself, if it has one."""
        status = os.lstat(path := _stat_path(top))
        return [] if signature(path, status) == self.tops.get(path) else [(path, status, "dir")]

    def compare(
        self,
        folder: bytes,
        in_image: bool,
        entries: Entries,
        excluded: Excluded,
        cleared: set[bytes],
    ) -> tuple[list[Change], list[Subfolder]]:
        """Return which of a folder's entries differ from the image, and its subfolders.

        A folder that was deleted and recreated on an overlay is reported as `replaced`. A restore
        must recreate it too, because overlayfs can rename only the recreated one. Folders in
        `cleared`, which the program is known to have deleted earlier, also count as `replaced`.
        """
        known = self.folders.get(folder) if in_image else None
        if known and known[0] == hash_of(entries):
            return [], [(folder + b"/" + name, True, True) for name in sorted(known[1])]
        types = (self.mounts.get(at) for at in (folder, *_ancestors(folder), b"/"))
        layered = b"overlay" in next(filter(None, types), b"")
        image = self.entries(folder) if in_image else {}
        changes: list[Change] = []
        subfolders = []
        for name in (entries.keys() | image.keys()) - excluded.get(folder, set()):
            path, status, before = folder + b"/" + name, entries.get(name), image.get(name)
            was = "" if before is None else "dir" if before[0] else "other"
            if status is not None and stat.S_ISDIR(status.st_mode):
                same_inode = before is not None and before[2] == status.st_ino
                if was == "dir" and path in cleared:
                    was = "replaced"
                elif layered and was == "dir" and not same_inode:
                    was = "dir" if _keeps_an_entry(path, self, excluded) else "replaced"
                subfolders.append((path, was == "dir", was == "dir" and same_inode))
            if not (status and before) or was == "replaced" or before[1] != signature(path, status):
                changes.append((path, status, was))
        return changes, sorted(subfolders)


def hash_of(entries: Entries) -> int:
    """Hash the names and stat fields of a folder's entries, to detect changes quickly."""
    return hash((zlib.crc32(b"/".join(entries)), *map(stamp, entries.values())))


def _stat_path(top: Message) -> bytes:
    """Return the path to stat for a tracked folder, which may be a link or a mounted file."""
    return root_of(top) + (b"/." if os.path.isdir(raw(top["path"])) else b"")


# -- what differs from the image ------------------------------------------------------------------


def page_of(folder: bytes) -> int:
    """Return the number of the page that lists the changes in this folder."""
    return zlib.crc32(folder) % PAGES


def pages(
    changes: list[Change], known: dict[str, str], now_ns: int, first: dict[tuple[int, int], bytes]
) -> Message:
    """Group changes by folder, and return (digest, changed files) by group number.

    `known` has the digests that the host already has. The files of those groups are None. `first`
    has the first name found for each hard-linked file, and is updated.
    """
    pages: dict[int, list[Any]] = {}
    for path, status, was in changes:
        same, stamped = path, None
        if status is not None:
            if status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode):
                same = first.setdefault((status.st_dev, status.st_ino), path)
            stamped = (*stamp(status), is_fresh(status, now_ns) and now_ns)
        page = page_of(path.rpartition(b"/")[0])
        pages.setdefault(page, []).append(((path, was, same, stamped), status))
    response = {}
    for page, found in pages.items():
        digest = hashlib.sha256(marshal.dumps([key for key, _ in found], 2)).hexdigest()
        is_known = known.get(str(page)) == digest
        seen = (
            None
            if is_known
            else {text(key[0]): _describe_change(key, status) for key, status in found}
        )
        response[str(page)] = digest, seen
    return response


def is_fresh(status: os.stat_result, now_ns: int) -> bool:
    """Return whether the file changed so recently that another write could keep the same stamp.

    That happens when both writes fall within one tick of the file system's clock.
    """
    tick_ns = 20_000_000 if status.st_ctime_ns % 1_000_000_000 else 2_000_000_000
    return abs(now_ns - status.st_ctime_ns) < tick_ns


def unchanged_hard_links(changes: list[Change], baseline: Baseline) -> list[Change]:
    """Return the unchanged paths that are hard links to changed ones.

    Moving a folder does not touch its files, so a moved file's other names can look unchanged.
    """
    linked = {(s.st_dev, s.st_ino) for _, s, _ in changes if s is not None and s.st_nlink > 1}
    listed = {path for path, _, _ in changes}
    names = {path for _, inode in linked for path in baseline.links.get(inode, ())} - listed
    found: list[Change] = []
    for path in sorted(names):
        if any(at in listed and os.path.islink(at) for at in _ancestors(path)):
            continue
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            status = os.lstat(path)
            if (status.st_dev, status.st_ino) in linked:
                found.append((path, status, "other"))
    return found


def _ancestors(path: bytes) -> Iterator[bytes]:
    """Yield the path's ancestors, innermost first, without the root."""
    while path := path.rpartition(b"/")[0]:
        yield path


def _keeps_an_entry(folder: bytes, baseline: Baseline, excluded: Excluded) -> bool:
    """Return whether the folder still has a mount or an entry from the image.

    Some overlays renumber a folder that has left the kernel's cache, so a new inode number alone
    does not prove that it was recreated.
    """
    image, entries = baseline.entries(folder), entries_of(folder, excluded)
    return folder in excluded or any(
        image[name][2] == entries[name].st_ino for name in image.keys() & entries.keys()
    )


def compare_with_lower(
    top: Message, folder: bytes, in_image: bool, entries: Entries, excluded: Excluded
) -> tuple[list[Change], list[Subfolder]]:
    """Return the changes in one folder of an overlay, and the subfolders that may have more.

    `entries` are from the upper layer, because the merged view gives two hard links of one file
    different inode numbers.
    """
    below = folder[len(root_of(top)) :] + b"/"
    upper, lower = raw(top["upper"]) + below, raw(top["lower"]) + below
    above_mounts = {*excluded, *(above for at in excluded for above in _ancestors(at))}
    listed = os.scandir(lower) if in_image else ()
    image = {entry.name: entry.is_dir(follow_symlinks=False) for entry in listed}
    names = set(os.listdir(folder))
    changed = names.intersection(entries) | (image.keys() - names)
    changes: list[Change] = []
    subfolders = []
    for name in sorted(changed - excluded.get(folder, set())):
        path = folder + b"/" + name
        was = "" if name not in image else "dir" if image[name] else "other"
        if name not in names:
            changes.append((path, None, was))
            continue
        if stat.S_ISDIR((status := entries[name]).st_mode):
            if was == "dir" and "user.overlay.opaque" in os.listxattr(upper + name):
                was = "replaced"
            subfolders.append((path, was == "dir", False))
        before = was == "dir" and signature(lower + name, os.lstat(lower + name))
        if before != signature(path, status) and path not in above_mounts:
            changes.append((path, status, was))
    return changes, subfolders


def _describe_change(key: Any, status: os.stat_result | None) -> Message:
    """Describe a changed path: its metadata, stat fields and, if sparse, chunks that hold data.

    `key` is (path, its kind in the image, the first path with its inode, its stat fields).
    """
    path, was, same, stamped = key
    seen: Message = {"node": {**node_of(path, same, status), "was": was}, "stamp": str(stamped)}
    size = seen["node"].get("size", 0)
    if status is not None and status.st_blocks * 512 < size:
        seen["sparse"] = list(chunks_with_data(path, size))
    if status is not None and stat.S_ISREG(status.st_mode) and status.st_nlink > 1:
        seen["is_linked"] = True
    return seen


def node_of(path: bytes, same: bytes, status: os.stat_result | None) -> Message:
    """Describe a file's type and metadata. A `status` of None means that it was deleted.

    `same` is the first path that the scan found with this inode. If `path` differs from `same`, it
    is described as a hard link to `same`.
    """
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
    """Return the extended attributes that are saved, with their values in base64."""
    try:
        names = [name for name in os.listxattr(path) if name.startswith(SAVED_XATTRS)]
    except OSError:  # the file system has none
        return {}
    return {
        text(os.fsencode(name)): base64.b64encode(os.getxattr(path, name)).decode()
        for name in names
    }


def chunks_with_data(path: bytes, size: int) -> Iterator[int]:
    """Yield the numbers of a sparse file's chunks that are not entirely holes."""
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
    """Return chunks of files without trailing zeros, and each file's size and mtime afterwards."""
    pieces, afterwards = [], {}
    for path, number, length in request["chunks"]:
        pieces.append(_chunk(raw(path), number, length) if length else b"")
        status = os.lstat(raw(path))
        afterwards[path] = status.st_size, status.st_mtime_ns
    return {"lengths": list(map(len, pieces)), "afterwards": afterwards}, b"".join(pieces)


def _chunk(path: bytes, number: int, length: int) -> bytes:
    """Read `length` bytes of chunk `number` of a file, without trailing zeros."""
    fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        return os.pread(fd, length, number * CHUNK_BYTES).rstrip(b"\0")
    finally:
        os.close(fd)


# -- putting files back ---------------------------------------------------------------------------


def write(request: Message, data: bytes) -> tuple[Message, bytes]:
    """Run the request's steps in order.

    `make` creates or deletes a node, and `empty` clears a file that a process has open. `fill`
    writes the next bytes of `data` to a chunk. `close` sets a node's owner, attributes, mode and
    time.
    """
    rest = memoryview(data)
    for step, path, what in request["steps"]:
        if step == "fill":
            number, length = what
            with open(raw(path), "r+b") as file:
                file.seek(number * CHUNK_BYTES)
                file.write(rest[:length])
            rest = rest[length:]
        else:
            {"make": make, "empty": empty, "close": set_metadata}[step](raw(path), what)
    return {}, b""


def empty(path: bytes, node: Message) -> None:
    """Clear a file but keep its inode, so that a process with it open sees the restored file."""
    if os.path.islink(path) or not os.path.isfile(path) or os.lstat(path).st_nlink > 1:
        make(path, node)
    else:
        os.truncate(path, 0)
        os.truncate(path, node.get("size", 0))


def make(path: bytes, node: Message) -> None:
    """Replace what is at the path with the node: a zeroed file, folder, link or nothing."""
    kind, is_dir = node["kind"], os.path.isdir(path) and not os.path.islink(path)
    if kind == "socket" and os.path.lexists(path) and stat.S_ISSOCK(os.lstat(path).st_mode):
        return  # a process may listen on it
    if is_dir:
        if kind == "dir" and node.get("was") != "replaced":
            os.chmod(path, os.lstat(path).st_mode | 0o700)  # `set_metadata` sets the final mode
            return
        _remove_folder(path)
    if kind == "file" and node.get("was") == "dir" and path in mounts():  # such as /etc/hosts
        os.truncate(path, 0)
        os.truncate(path, node.get("size", 0))
        return
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        os.unlink(path)
    if kind != "gone":
        os.makedirs(os.path.dirname(path), exist_ok=True)
    if kind == "dir":
        os.mkdir(path, 0o700)
    elif kind == "link":
        os.symlink(raw(node["target"]), path)
    elif kind == "hard_link":
        os.link(raw(node["target"]), path, follow_symlinks=False)
    elif kind == "fifo":
        os.mkfifo(path)
    elif kind == "socket":
        os.mknod(path, stat.S_IFSOCK)
    elif kind == "file":
        with open(path, "xb") as file:
            file.truncate(node.get("size", 0))


def _remove_folder(path: bytes) -> None:
    """Delete a folder without recursion, because its depth may exceed the recursion limit."""
    folders = [path]
    for folder in folders:
        os.chmod(folder, 0o700)
        for entry in list(os.scandir(folder)):
            (folders.append if entry.is_dir(follow_symlinks=False) else os.unlink)(entry.path)
    for folder in reversed(folders):
        os.rmdir(folder)


def set_metadata(path: bytes, node: Message) -> None:
    """Set the path's owner, extended attributes, mode and mtime to those of the node."""
    if "owner" not in node:
        return
    status = os.lstat(path)
    if [status.st_uid, status.st_gid] != node["owner"]:
        os.lchown(path, *node["owner"])
    if node["kind"] != "link":
        for name in _xattrs(path):  # left on a reused folder, or inherited from the parent
            os.removexattr(path, raw(name))
        for name, value in node.get("xattrs", {}).items():
            os.setxattr(path, raw(name), base64.b64decode(value))
        # Set the mode after the owner and the data, because changing either clears setuid.
        os.chmod(path, node.get("mode", 0))
    if node["kind"] == "file":
        os.utime(path, ns=(node.get("mtime_ns", 0),) * 2)
