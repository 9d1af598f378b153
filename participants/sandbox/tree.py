"""What differs from an image, as data, and the steps from one such tree to another. No I/O."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from typing import Annotated, Literal

from msgspec import Meta, Struct, structs

from quiesce.participants.sandbox.port import SandboxError

Count = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Name = Annotated[str, Meta(max_length=4096)]  # a path


class Node(Struct, frozen=True, omit_defaults=True, gc=False):
    """One path. was: what the image has there; `replaced` is a folder that was recreated in place
    of the image's. chunks: number and digest of those of a file that are not all zeros."""

    kind: Literal["file", "dir", "link", "hard_link", "fifo", "socket", "gone"]
    was: Literal["", "dir", "other", "replaced"] = ""
    owner: tuple[int, int] | None = None
    mode: int = 0
    size: Count = 0
    mtime_ns: int = 0
    target: str = ""
    xattrs: dict[str, str] = {}
    chunks: tuple[tuple[Count, str], ...] = ()


Tree = Mapping[str, Node]  # by absolute path, whose bytes are read as Latin-1
GONE = Node("gone")


def shown(path: str) -> str:
    return repr(os.fsdecode(path.encode("latin-1", "replace"))[:300])


def changes(now: Tree, wanted: Tree) -> dict[str, Node]:
    """The nodes to make. Raises SandboxError where that needs a file of the image:
    it was changed, and nobody kept the original (P9)."""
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
            continue  # it goes with that folder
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
    hides_the_folder = node.kind != "dir" or node.was == "replaced"
    return wanted is None or (wanted.was == wanted.kind == "dir" and hides_the_folder)


def above(path: str) -> Iterator[str]:
    while path := path.rpartition("/")[0]:
        yield path
