"""Saves the temporary folders of an environment after each call, and restores them whole.

Files are described and written by the code that does so in sandboxes, which keeps links, modes,
extended attributes and times.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any

from msgspec import Struct

from quiesce.participants.local.sharing import Untrusted
from quiesce.sandboxes.backends.inside import files
from quiesce.storage.disk.contents import Contents
from quiesce.storage.journal import binary_deltas
from quiesce.storage.upgrade import file_changes as earlier

MAX_BYTES = 64 << 20  # of one call's saved files, which are in memory together
# A file whose time is this much older than its inode's is a template's, or a copy with its times.
_TEMPLATE_AGE_NS = 60 * 10**9

Listing = dict[str, os.stat_result]
Stamps = dict[str, tuple[int, ...]]
Node = dict[str, Any]  # as `files.node_of` describes a path


class Change(Struct, frozen=True, array_like=True):
    """A path's new state.

    Attributes:
        delta: A file's content, as a delta to the one that was last saved for this path. It is None
            for a file that no call has changed, and that a replay is trusted to make again.
    """

    path: str
    node: Node
    delta: bytes | None = None


def stamps_before(roots: Iterable[str]) -> Stamps:
    """Return what shows later whether a call has changed a path."""
    return _stamps(listing(roots))


def _stamps(listing: Listing) -> Stamps:
    """Return a stamp for each path. That of a file that could change unseen equals no later one."""
    now_ns = time.clock_gettime_ns(time.CLOCK_REALTIME)
    return {
        path: (*files.stamp(status), 0) if files.is_fresh(status, now_ns) else files.stamp(status)
        for path, status in listing.items()
    }


def listing(roots: Iterable[str]) -> Listing:
    found = {}
    pending = list(roots)
    for path in pending:
        try:
            status = os.lstat(path)
        except FileNotFoundError:
            continue
        if stat.S_ISDIR(status.st_mode):
            pending += [os.path.join(path, name) for name in sorted(os.listdir(path))]
        found[path] = status
    return found


def changed_since(before: Stamps, now: Listing, folder: str) -> set[str]:
    """Return the paths that a call may have changed, which must all be below `folder`."""
    changed = {path for path, status in now.items() if files.stamp(status) != before.get(path)}
    # The entries of a folder show their own changes.
    changed -= {
        path
        for path in changed & before.keys()
        if stat.S_ISDIR(mode := now[path].st_mode) and mode == before[path][4]
    }
    changed = (changed | (before.keys() - now.keys())) - {folder}
    for path in changed:
        if not (folder and path.startswith(f"{folder}/")):
            raise Untrusted(f"it changes {path}, which is outside the rollout's own folder")
        if path in now and _is_special(now[path]):
            raise Untrusted(f"{os.path.basename(path)} is a socket, a pipe or a device")
    return changed


class FileHistory:
    """The saved trees of one environment, whose changes are encoded or applied in order.

    A tree is an entry of the run's folder that the state has named or a call has changed, with all
    that is below it.
    """

    def __init__(self) -> None:
        self._nodes: dict[str, Node] = {}
        self._stamps: Stamps = {}  # of the paths on disk that are as saved
        self._contents = Contents()
        self._digests: dict[str, str] = {}  # of the content that was last saved for a path
        self._unsaved: set[str] = set()  # the files that a replay must make

    def changes(
        self, now: Listing, changed: set[str], folder: str, state: bytes, keys: Collection[bytes]
    ) -> tuple[list[Change], list[str]]:
        """Return how the trees differ from those that were last saved, and their tops if they do.

        Args:
            changed: From `changed_since`.
            state: The environment's pickle.

        Raises:
            Untrusted: They cannot be saved. A changed file with one of the `keys` is a reason.
            OSError: A path cannot be read.
        """
        top_of = {
            path: f"{folder}/{path[len(folder) + 1 :].partition('/')[0]}"
            for path in (*now, *changed, *self._nodes)
            if folder and path.startswith(f"{folder}/")
        }
        named = (top for top in {*top_of.values()} if os.fsencode(os.path.basename(top)) in state)
        tops = {*named, *(top_of[path] for path in (*changed, *self._nodes))}
        tree = _saved_kinds({path: now[path] for path in now if top_of.get(path) in tops})
        first_names: dict[tuple[int, int], str] = {}
        nodes = {}
        for path, status in tree.items():
            first = first_names.setdefault((status.st_dev, status.st_ino), path)
            is_as_saved = files.stamp(status) == self._stamps.get(path)
            if not is_as_saved or status.st_nlink > 1:
                node = _node_of(path, first, status)
                if not is_as_saved or node != self._nodes[path]:
                    nodes[path] = node
        changes = [Change(path, {"kind": "gone"}) for path in self._nodes.keys() - tree.keys()]
        sizes = {path: node["size"] for path, node in nodes.items() if node["kind"] == "file"}
        # Once a file has been saved, a replay may no longer make it.
        needed = sizes.keys() & (changed | (self._nodes.keys() - self._unsaved))
        room = MAX_BYTES - sum(sizes[path] for path in needed)
        if room < 0:
            raise Untrusted(f"one call changes more than {MAX_BYTES >> 20} MB of files")
        deltas = {}
        for path in sorted(sizes, key=sizes.__getitem__):
            is_new = tree[path].st_ctime_ns - tree[path].st_mtime_ns < _TEMPLATE_AGE_NS
            if path in needed or (is_new and (room := room - sizes[path]) >= 0):
                content = Path(path).read_bytes()
                if not any(key in content for key in keys):
                    deltas[path] = binary_deltas.encode(content, self._content_of(path))
                    self._store(path, content)
                elif path in needed:
                    raise Untrusted(f"its file {os.path.basename(path)} contains a key")
        changes += [Change(path, node, deltas.get(path)) for path, node in nodes.items()]
        self._note(changes)
        self._stamps = _stamps(tree)
        return changes, sorted(tops) if changes or changed else []

    def apply(self, stored: Iterable[Any], tops: Collection[str]) -> None:
        """Make the trees on disk equal the saved ones, and touch nothing that a link shares.

        Raises:
            OSError: That is not possible.
        """
        changes = [Change(*earlier.as_node(change)) for change in stored]
        for change in changes:
            if change.delta is not None:
                base = self._content_of(change.path)
                self._store(change.path, content := binary_deltas.decode(change.delta, base))
                if change.node["kind"] == "link":
                    change.node["target"] = files.text(content)
        self._note(changes)
        found = _saved_kinds(listing(tops))
        # The changes of releases up to 0.4.0 are in no tree, and so are laid over the replay's.
        stale = {change.path: change.node for change in changes}
        stale |= {path: {"kind": "gone"} for path in found.keys() - self._nodes.keys()}
        for path, node in self._nodes.items() if tops else ():
            if path not in found or files.stamp(found[path]) != self._stamps.get(path):
                stale[path] = node
        for path, node in self._nodes.items():
            if node["kind"] == "hard_link" and _path_of(node["target"]) in stale:
                stale[path] = node
        # A folder must be writable while it is filled, and gets its time afterwards.
        parents = {os.path.dirname(path) for path in stale} & self._nodes.keys()
        stale |= {path: self._nodes[path] for path in parents}
        order = sorted(stale, key=lambda path: (stale[path]["kind"] == "hard_link", path))
        for path in order:
            self._write(path, stale[path], is_in_tree=bool(tops))
        for path in sorted(stale, reverse=True):
            self._finish(path, stale[path])
        self._stamps = _stamps(listing(tops))

    def _write(self, path: str, node: Node, *, is_in_tree: bool) -> None:
        if os.path.realpath(parent := os.path.dirname(path)) != parent:
            if node["kind"] == "gone" and is_in_tree:  # It went with its folder.
                return
            raise OSError(errno.ELOOP, "a symbolic link has replaced its folder", path)
        status = os.lstat(path) if os.path.lexists(path) else None
        is_linked = status is not None and stat.S_ISREG(status.st_mode) and status.st_nlink > 1
        if path in self._unsaved:
            if status is None or not stat.S_ISREG(status.st_mode) or status.st_size != node["size"]:
                raise OSError(errno.ENOENT, "the replay has not made this file again", path)
        elif node["kind"] != "file":
            files.make(os.fsencode(path), node)
        elif is_linked and not is_in_tree:
            raise OSError(errno.EMLINK, "an earlier release has not saved its links", path)
        else:
            # A file keeps its inode if it can, because the agent may have it open.
            (files.empty if os.access(path, os.W_OK) else files.make)(os.fsencode(path), node)
            Path(path).write_bytes(self._content_of(path))

    def _finish(self, path: str, node: Node) -> None:
        if node["kind"] in ("gone", "hard_link"):
            return
        if path in self._unsaved and os.lstat(path).st_nlink > 1:  # It may be a template's.
            return
        files.set_metadata(os.fsencode(path), node)
        if "mtime_ns" in node:
            os.utime(path, ns=(node["mtime_ns"],) * 2, follow_symlinks=False)

    def _note(self, changes: list[Change]) -> None:
        for change in changes:
            self._unsaved.discard(change.path)
            self._nodes[change.path] = change.node
            if change.node["kind"] == "gone":
                del self._nodes[change.path]
            elif change.node["kind"] == "file" and change.delta is None:
                self._unsaved.add(change.path)

    def _store(self, path: str, content: bytes) -> None:
        self._digests[path] = self._contents.add(content)
        self._contents = self._contents.compacted(self._digests.values())

    def _content_of(self, path: str) -> bytes:
        return self._contents.get(self._digests[path]) if path in self._digests else b""


def _is_special(status: os.stat_result) -> bool:
    return stat.S_IFMT(status.st_mode) not in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)


def _saved_kinds(found: Listing) -> Listing:
    """Leave out sockets and pipes, which belong to the processes of one run."""
    return {path: status for path, status in found.items() if not _is_special(status)}


def _node_of(path: str, first_name: str, status: os.stat_result) -> Node:
    node = files.node_of(os.fsencode(path), os.fsencode(first_name), status)
    if node["kind"] == "hard_link":
        return node
    return node | {"owner": list(node["owner"]), "mtime_ns": status.st_mtime_ns}


def _path_of(text: str) -> str:
    return os.fsdecode(files.raw(text))
