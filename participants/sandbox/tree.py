"""Represents a sandbox's differences from its image as a tree, and compares trees. No I/O."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from typing import Annotated, Literal

from msgspec import Meta, Struct, structs

from quiesce.participants.sandbox.port import SandboxError

Count = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Name = Annotated[str, Meta(max_length=4096)]  # a path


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


def shown(path: str) -> str:
    """Format a Latin-1 path for a message."""
    return repr(os.fsdecode(path.encode("latin-1", "replace"))[:300])


def changes(now: Tree, wanted: Tree) -> dict[str, Node]:
    """Return the nodes to write to turn `now` into `wanted`.

    Raises:
        SandboxError: This needs a file of the image that was changed and has no saved copy (P9).
    """
    remade = {p for p, node in wanted.items() if node.was == "replaced" != now.get(p, GONE).was}
    if remade:
        now = {path: node for path, node in now.items() if remade.isdisjoint(above(path))}
    made = {
        path: node if node.was != "replaced" or path in remade else structs.replace(node, was="dir")
        for path, node in wanted.items()
        if now.get(path) != node
    }
    for path, node in wanted.items():
        if node.kind == "hard_link" and node.target in made:
            made[path] = node
    for path, node in now.items():
        then = wanted.get(path)
        if any(wanted.get(folder, _FOLDER).kind != "dir" for folder in above(path)):
            continue  # it is removed with that folder
        if then is None and not node.was:
            made[path] = GONE
        elif _has_lost_the_image(node, then):
            raise SandboxError(f"{shown(path)} was changed, and the saved run had not changed it")
    return made


def only_redated(now: Tree, made: Tree) -> set[str]:
    """Return the files in `made` that need only another modification time."""
    remade = {path for path, node in made.items() if node.was == "replaced"}
    return {
        path
        for path, node in made.items()
        if node.kind == "file"
        and structs.replace(now.get(path, GONE), mtime_ns=node.mtime_ns) == node
        and remade.isdisjoint(above(path))
    }


_FOLDER = Node("dir")


def _has_lost_the_image(node: Node, wanted: Node | None) -> bool:
    """Return whether `wanted` needs content of the image that `node` has overwritten."""
    hides_the_folder = node.kind != "dir" or node.was == "replaced"
    return wanted is None or (wanted.was == wanted.kind == "dir" and hides_the_folder)


def above(path: str) -> Iterator[str]:
    """Yield the path's ancestors, innermost first, without the root."""
    while path := path.rpartition("/")[0]:
        yield path
