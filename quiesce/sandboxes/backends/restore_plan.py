"""Decides which files a restored program keeps when the saved files are written.

By then the program has run its setup again, and in a replay also its own tools. The saved files
take precedence, except over files that belong to the new processes.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Annotated, Literal

from attrs import field, frozen
from msgspec import Meta, Struct, structs

from quiesce.sandboxes.backends.inside.files import VARYING, raw
from quiesce.sandboxes.backends.port import SandboxError
from quiesce.sandboxes.backends.processes import ProcessSummary
from quiesce.storage.disk.contents import Contents

Count = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Name = Annotated[str, Meta(max_length=4096)]  # a path
# A container's TMPDIR. Unlike a folder in the home folder, every user can write to it.
CONTAINER_TMPDIR = "/.quiesce-tmp"


# -- trees of differences from the image -----------------------------------------------------------


class Node(Struct, frozen=True, omit_defaults=True, gc=False):
    """The state of one path.

    Attributes:
        was: What the image has at this path. `replaced` means that the image's folder was deleted
            and created again.
        chunks: The number and digest of each chunk of a file that is not all zeros.
    """

    kind: Literal["file", "dir", "link", "hard_link", "fifo", "socket", "gone"]
    was: Literal["", "dir", "other", "replaced"] = ""
    owner: tuple[int, int] | None = None
    mode: int = 0
    size: Count = 0
    mtime_ns: int = 0
    target: str = ""
    xattrs: dict[str, str] = {}
    chunks: tuple[tuple[Count, str], ...] = ()


Tree = Mapping[str, Node]  # by absolute path, with its bytes decoded as Latin-1
GONE = Node("gone")


def display_path(path: str) -> str:
    """Format a Latin-1 path for a message."""
    return repr(os.fsdecode(path.encode("latin-1", "replace"))[:300])


def changes(now: Tree, wanted: Tree) -> dict[str, Node]:
    """Return what to write or delete, by path, to turn the files `now` into the files `wanted`.

    Raises:
        SandboxError: An original file of the image is needed, but it was overwritten and the
            snapshot has no copy.
    """
    remade = {p for p, node in wanted.items() if node.was == "replaced" != now.get(p, GONE).was}
    if remade:
        now = {path: node for path, node in now.items() if remade.isdisjoint(ancestors(path))}
    to_write = {
        path: node if node.was != "replaced" or path in remade else structs.replace(node, was="dir")
        for path, node in wanted.items()
        if now.get(path) != node
    }
    for path, node in wanted.items():
        if node.kind == "hard_link" and node.target in to_write:
            to_write[path] = node
    for path, node in now.items():
        saved_node = wanted.get(path)
        if any(wanted.get(folder, _FOLDER).kind != "dir" for folder in ancestors(path)):
            continue  # it is removed with that folder
        if saved_node is None and not node.was:
            to_write[path] = GONE
        elif _overwrote_needed_image(node, saved_node):
            raise SandboxError(
                f"{display_path(path)} was changed in this run but not in the saved run, so the "
                "snapshot has no copy to restore it from"
            )
    return to_write


def mtime_only_changes(now: Tree, to_write: Tree) -> set[str]:
    """Return the files in `to_write` that need only another modification time."""
    remade = {path for path, node in to_write.items() if node.was == "replaced"}
    return {
        path
        for path, node in to_write.items()
        if node.kind == "file"
        and structs.replace(now.get(path, GONE), mtime_ns=node.mtime_ns) == node
        and remade.isdisjoint(ancestors(path))
    }


_FOLDER = Node("dir")


def _overwrote_needed_image(node: Node, wanted: Node | None) -> bool:
    """Return whether restoring a path needs original image content that has been overwritten.

    `node` is the path's current state. `wanted` is its saved state, or None if the saved run left
    the path as it is in the image.
    """
    hides_the_folder = node.kind != "dir" or node.was == "replaced"
    return wanted is None or (wanted.was == wanted.kind == "dir" and hides_the_folder)


def ancestors(path: str) -> Iterator[str]:
    """Yield the path's ancestors, innermost first, without the root."""
    while path := path.rpartition("/")[0]:
        yield path


# -- which files to keep ---------------------------------------------------------------------------


def fingerprint(node: Node) -> str:
    """Return a digest of the node's content, ignoring times and permissions."""
    content = node.kind, node.size, node.target, node.chunks
    return hashlib.sha256(repr(content).encode()).hexdigest()[:16]


def is_private(path: str, home: str | None) -> bool:
    """Return whether the path is under `~/.*` or TMPDIR, where programs keep their own files."""
    is_hidden_in_home = home is not None and path.startswith(f"{home}/.")
    return is_hidden_in_home or path.startswith(f"{CONTAINER_TMPDIR}/")


@frozen(kw_only=True)
class RestorePlan:
    """The inputs from which one restore decides which files to keep.

    Attributes:
        setup: Fingerprints of the files that the saved run's setup changed, if known.
        removed: Paths that the saved run once had and then deleted.
        gateway_url: The gateway URL of this start.
        is_task_path: Returns whether a path is in a task folder, where no files may be added.
    """

    setup: Mapping[str, str] | None
    removed: Collection[str]
    running: ProcessSummary
    home: str | None
    gateway_url: str = field(repr=False)
    contents: Contents
    is_task_path: Callable[[str], bool]

    def kept(self, now: Tree, saved: Tree) -> set[str]:
        """Return the paths that a restore must not overwrite, given the current and saved files.

        The restarted program wrote them, and its processes may rely on them.

        Raises:
            SandboxError: Neither version of a file fits both the saved history and the new
                processes.
        """
        kept = set[str]()
        for path, node in now.items():
            saved_node = saved.get(path)
            if saved_node is None and self._keeps_new(path, node):
                kept.add(path)
                kept.update(folder for folder in ancestors(path) if self._is_added(folder, saved))
            elif (
                saved_node is not None
                and saved_node != node
                and self._keeps_changed(path, node, saved_node)
            ):
                kept.add(path)
        return kept

    def setup_after(self, kept: Collection[str], now: Tree, saved: Tree) -> dict[str, str] | None:
        """Return the updated digests, by path, of the files written before the first model call.

        `kept` has the paths that this restore left in place. Those that the saved run had not
        changed since its startup get their digest from `now`, for the next restore to compare with.
        Return None if the snapshot has no such digests.
        """
        if self.setup is None:
            return None
        renewed = [
            path for path in kept if path in saved and self._was_written_by_setup(path, saved[path])
        ]
        return {**self.setup, **{path: fingerprint(now[path]) for path in renewed}}

    def _is_added(self, path: str, saved: Tree) -> bool:
        """Return whether the path is new: the saved run neither has it nor deleted it."""
        return path not in saved and not self._was_removed(path)

    def _was_removed(self, path: str) -> bool:
        """Return whether a path missing from the saved files once existed in the saved run."""
        return path in self.removed or path in (self.setup or ())

    def _keeps_new(self, path: str, node: Node) -> bool:
        """Return whether to keep a file that the saved state does not have."""
        if path in self.running.open_files:
            return True
        if self._was_removed(path):
            return False
        return (
            not self.is_task_path(path) or node.kind == "socket" or self._contains_gateway_url(node)
        )

    def _keeps_changed(self, path: str, node: Node, saved_node: Node) -> bool:
        """Return whether to keep the current `node` instead of its saved version, `saved_node`."""
        opened, private = self.running.open_files.get(path), is_private(path, self.home)
        if opened is not None and opened.by_program and (private or opened.overwrites):
            return True
        if fingerprint(node) == fingerprint(saved_node):
            return False
        of_setup = self._was_written_by_setup(path, saved_node)
        if (self.setup is None or path in self.setup) and self._contains_gateway_url(node):
            if self.setup is None or of_setup:
                return True
            raise SandboxError(
                f"{display_path(path)} holds the model's URL, and the saved run edited that file. "
                "Neither version can be used: the saved one has an outdated URL, and the new one "
                "lacks those edits"
            )
        is_read = self.running.has_services or (opened is not None and not opened.by_program)
        if not of_setup or not is_read or not set(raw(path).split(b"/")).isdisjoint(VARYING):
            return opened is not None and opened.overwrites
        is_log = opened is not None and opened.write_only
        if private or (is_log and self._without_numbers(node) == self._without_numbers(saved_node)):
            return True
        raise SandboxError(
            f"the setup wrote {display_path(path)} differently this time than in the saved run. "
            "Processes that the setup started may rely on the new content, so the saved file "
            "cannot be restored"
        )

    def _was_written_by_setup(self, path: str, node: Node) -> bool:
        """Return whether the file is as the saved run wrote it before its first model call."""
        return (self.setup or {}).get(path) == fingerprint(node)

    def _contains_gateway_url(self, node: Node) -> bool:
        """Return whether the file contains the model URL given to the restarted program."""
        url = self.gateway_url.encode()
        return bool(url) and any(url in self.contents.get(digest) for _, digest in node.chunks)

    def _without_numbers(self, node: Node) -> list[bytes]:
        """Return the file's chunks without digits, because times and pids vary between logs."""
        return [re.sub(rb"\d+", b"", self.contents.get(digest)) for _, digest in node.chunks]
