"""Records the image before a program starts.

It writes a baseline for later scans, and computes digests by which a restore recognises the same
image.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import os
import re
import stat
import zlib
from collections.abc import Iterator

TYPE_CHECKING = False  # importing typing would slow down every start
if TYPE_CHECKING:
    from quiesce.sandboxes.backends.inside.files import Entries, Excluded, Message

    Listed = list[tuple[bytes, bytes, os.stat_result]]
if TYPE_CHECKING or __package__:
    from quiesce.sandboxes.backends.inside import files
else:
    import files

# Parts of the base image within these limits are compared by content.
SMALL_BYTES, SMALL_FILES = 1 << 24, 2000
# These paths differ between copies: __pycache__, and all of .git except HEAD and the refs.
_VARIES_BY_COPY = re.compile(rb".*/(__pycache__/|\.git/(?!(HEAD|packed-refs)$|refs/))", re.DOTALL)
# These paths differ between containers of one image. The shells are replaced by our wrappers.
_VARIES_BY_CONTAINER = re.compile(
    rb"/(dev|run|tmp|var/(cache|log|run|tmp))/|.*/(ba)?sh$"
    rb"|/etc/(hostname|hosts|machine-id|mtab|resolv\.conf|ssh/ssh_host_.*)$",
    re.DOTALL,
)
# These are logs and caches of package managers and of git, which differ between builds.
_VARIES_BY_BUILD = re.compile(
    rb"/var/log/(apt/|(alternatives|apk|bootstrap|dnf.*|dpkg|fontconfig|hawkey)\.log$)"
    rb"|/var/(cache/(apk|apt|debconf|dnf|fontconfig|ldconfig|man)|lib/apt/lists)/"
    rb"|/(root|home/[^/]+)/(\.cache/(pip|uv)|\.npm)/|/tmp/(node-compile-cache/|uv-\w+\.lock$)"
    rb"|.*/(__pycache__/|\.git/(index$|logs/))",
    re.DOTALL,
)
# An engine puts these into each container.
_NOT_OF_THE_IMAGE = {
    b"": {b".dockerenv", b".quiesce", b"dev", b"proc", b"sys"},
    b"/etc": {b"hostname", b"hosts", b"mtab", b"resolv.conf"},
    b"/run": {b".containerenv", b"secrets"},
}
# Setting a file's time copies it in an overlay. These are large, and no build starts from them.
_KEEPS_ITS_TIME = re.compile(rb".*/(site|dist)-packages/", re.DOTALL)


def begin(request: Message, _: bytes) -> tuple[Message, bytes]:
    """Record a new sandbox's initial files for later scans, and return digests of its image.

    In the response, `sizes` is a digest of the workspace's file names and sizes. `cache` has the
    digests of host folders. Send it with the next request to avoid rereading unchanged ones.
    `times` has the packed paths and times of each folder that is compared by its contents.
    """
    tops, baseline, base = request["tops"], files.Baseline(), _BaseImage()
    for top in tops[1:]:
        if not os.path.exists(files.raw(top["path"])):
            os.makedirs(files.raw(top["path"]))
    excluded = files.excluded_names(request)
    digests: dict[str, str] = {}
    cache: dict[str, str] = {}
    times: dict[str, list[str]] = {}
    sizes, is_identified = request["image_digest"], bool(request["image_digest"])
    for top in tops:
        baseline.add_top(top)
        root, is_exact = files.root_of(top), top is tops[0] or top["lower"]
        walked = os.path.isdir(files.raw(top["path"])) and not top["upper"]
        for folder, entries in _walk(root, excluded) if walked else ():
            baseline.add_folder(folder, entries)
            if not (is_exact or top["watched"] or is_identified):
                base.add(folder, entries or {})
        if is_exact and not is_identified:
            original = files.raw(top["lower"]) or root, root, excluded
            # A container's inode numbers and times may repeat in another image.
            key = _stamps_digest(_walk_original(*original)) if top["lower"] else ""
            if not (key and (known := request["cache"].get(key))):
                listed = _listed(*original)
                paths, mtimes = _packed_times(root, _without(_VARIES_BY_COPY, listed))
                known = f"{_contents_digest(listed)} {_sizes_digest(listed)} {paths} {mtimes}"
            cache[key] = known
            digests[top["path"]], of_sizes, *times[top["path"]] = known.split()
            if top is tops[0]:
                sizes = of_sizes
    for copy in request.get("copies", ()):
        root = os.path.realpath(files.raw(copy))
        is_folder = os.path.isdir(root)
        listed = _listed(root, root, excluded) if is_folder else [(b"", root, os.lstat(root))]
        digests[copy] = _contents_digest(listed)
        times[copy] = list(_packed_times(root, _without(_VARIES_BY_COPY, listed)))
    for root in request["read_only"]:
        for folder, entries in _walk(files.raw(root).rstrip(b"/"), excluded):
            base.add(folder, entries or {})
    baseline.store(request["baseline"])
    cache.pop("", None)
    digests = {**base.digests(), **digests}
    return {"sizes": sizes, "digests": digests, "cache": cache, "times": times}, b""


def print_survey() -> None:
    """Print a new container's digests by folder, and its packed paths and times, as JSON."""
    listed = _without(_VARIES_BY_BUILD, _listed(b"", b"", _NOT_OF_THE_IMAGE))
    by_part: dict[bytes, list[object]] = {}
    for name, path, status in listed:
        part = b"/".join(name.split(b"/")[:-1][:3]) or b"/"
        entry = name, status.st_mode, status.st_uid, status.st_gid, _content(path, status)
        by_part.setdefault(part, []).append(entry)
    parts = {files.text(part): _digest(iter(entries)) for part, entries in by_part.items()}
    print(json.dumps([parts, *_packed_times(b"", _without(_KEEPS_ITS_TIME, listed))]))


def retime(request: Message, _: bytes) -> tuple[Message, bytes]:
    """Give each of `paths` its time in `wanted`, unless it no longer has that in `now`."""
    columns = (_unpacked(request[name]) for name in ("paths", "now", "wanted"))
    for name, now, wanted in zip(*columns):  # noqa: B905  3.8
        if now != wanted:
            path = files.raw(request["root"]) + name
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                if os.lstat(path).st_mtime_ns == int(now):
                    os.utime(path, ns=(int(wanted), int(wanted)), follow_symlinks=False)
    return {}, b""


def _packed_times(root: bytes, listed: Listed) -> tuple[str, str]:
    """Return the paths and the modification times of these files, each as one word."""
    paths = (root + name for name, _, _ in listed)
    return _packed(paths), _packed(b"%d" % status.st_mtime_ns for _, _, status in listed)


def _packed(values: Iterator[bytes]) -> str:
    return base64.b64encode(zlib.compress(b"\0".join(values))).decode()


def _unpacked(word: str) -> list[bytes]:
    return zlib.decompress(base64.b64decode(word)).split(b"\0")


def _without(pattern: re.Pattern[bytes], listed: Listed) -> Listed:
    """Leave out the names that match. That of a folder is matched with a slash at its end."""
    return [
        (name, path, status)
        for name, path, status in listed
        if not pattern.match(name + b"/" * stat.S_ISDIR(status.st_mode))
    ]


def _walk(root: bytes, excluded: Excluded) -> Iterator[tuple[bytes, Entries | None]]:
    """Yield each folder with its entries, or with None if it cannot be read."""
    folders = [root]
    while folders:
        folder = folders.pop()
        try:
            entries = files.entries_of(folder, excluded)
        except PermissionError:
            yield folder, None
            continue
        yield folder, entries
        names = sorted(name for name, status in entries.items() if stat.S_ISDIR(status.st_mode))
        folders += [folder + b"/" + name for name in names]


def _walk_original(
    source: bytes, root: bytes, excluded: Excluded
) -> Iterator[tuple[bytes, Entries | None]]:
    """Walk `source`, which holds the original files that the sandbox sees at the path `root`."""
    below = {at[len(root) :]: names for at, names in excluded.items() if at.startswith(root)}
    return _walk(source, {source + at: names for at, names in below.items()})


def _listed(source: bytes, root: bytes, excluded: Excluded) -> Listed:
    """Return (relative name, path, stat result) for everything that `_walk_original` finds."""
    return [
        (folder[len(source) :] + b"/" + name, folder + b"/" + name, status)
        for folder, entries in _walk_original(source, root, excluded)
        for name, status in sorted((entries or {}).items())
    ]


def _stamps_digest(folders: Iterator[tuple[bytes, Entries | None]]) -> str:
    """Hash the files' names and stat fields, which is much faster than hashing their contents."""
    return _digest(files.hash_of(entries or {}) for _, entries in folders)


def _digest(values: Iterator[object]) -> str:
    """Return a shortened SHA-256 of the values' reprs."""
    digest = hashlib.sha256()
    for value in values:
        digest.update(repr(value).encode())
    return digest.hexdigest()[:32]


def _sizes_digest(listed: Listed) -> str:
    """Hash the files' names and sizes.

    Never change this hash: sandbox states saved in format version 1 have no other way to identify
    their image.
    """
    digest = hashlib.sha256()
    for name, _, status in listed:
        varies = not set(name.split(b"/")).isdisjoint(files.VARYING)
        if not varies and not stat.S_ISDIR(status.st_mode):
            digest.update(b"%s\0%d\0" % (name, status.st_size))
    return digest.hexdigest()


def _contents_digest(listed: Listed) -> str:
    """Hash names, modes and contents, except caches that differ between copies of an image."""
    return _digest(
        (name, status.st_mode, _content(path, status))
        for name, path, status in _without(_VARIES_BY_COPY, listed)
    )


def _content(path: bytes, status: os.stat_result) -> object:
    """Return a comparable value for a path's content: a link's target, or size and digest."""
    if stat.S_ISLNK(status.st_mode):
        return os.readlink(path)
    if not stat.S_ISREG(status.st_mode):
        return None
    digest, size = hashlib.sha256(), status.st_size
    try:
        with open(path, "rb", buffering=0) as file:
            sparse, count = status.st_blocks * 512 < size, -(-size // files.CHUNK_BYTES)
            for number in files.chunks_with_data(path, size) if sparse else range(count):
                offset = number * files.CHUNK_BYTES
                data = os.pread(file.fileno(), min(files.CHUNK_BYTES, size - offset), offset)
                if data := data.rstrip(b"\0"):
                    digest.update(b"%d %d " % (number, len(data)))
                    digest.update(data)
    except PermissionError:
        return size
    return size, digest.digest()


class _BaseImage:
    """Digests of a container's system files, in parts such as /usr/lib or /etc/passwd.

    Reading gigabytes at each start would be too slow, so a large part is hashed by its sizes and
    modification times.
    """

    def __init__(self) -> None:
        self._by_times: dict[bytes, int] = {}
        self._bytes: dict[bytes, int] = {}
        self._small: dict[bytes, list[tuple[bytes, os.stat_result]]] = {}

    def add(self, folder: bytes, entries: Entries) -> None:
        """Add a folder's files and links to the digests, except container-specific ones."""
        if _VARIES_BY_COPY.match(folder + b"/"):
            return
        for name, status in entries.items():
            path, is_file = folder + b"/" + name, stat.S_ISREG(status.st_mode)
            if not (is_file or stat.S_ISLNK(status.st_mode)) or _VARIES_BY_CONTAINER.match(path):
                continue
            part = b"/".join(path.split(b"/", 3)[:3])
            times = path, status.st_mode, status.st_size, is_file and int(status.st_mtime)
            self._by_times[part] = self._by_times.get(part, 0) ^ _number(times)
            self._bytes[part] = self._bytes.get(part, 0) + status.st_size
            if len(small := self._small.setdefault(part, [])) <= SMALL_FILES:
                small.append((path, status))

    def digests(self) -> dict[str, str]:
        """Return a digest by path: of the contents if small, or else of sizes and mtimes."""
        found = dict(self._by_times)
        for part, listed in self._small.items():
            if len(listed) <= SMALL_FILES and self._bytes[part] <= SMALL_BYTES:
                found[part] = _number(sorted((at, s.st_mode, _content(at, s)) for at, s in listed))
        return {files.text(part): f"{number:x}" for part, number in found.items()}


def _number(value: object) -> int:
    """Return a 128-bit hash of the value's repr, as an integer."""
    return int.from_bytes(hashlib.blake2b(repr(value).encode(), digest_size=16).digest(), "big")
