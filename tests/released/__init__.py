"""What releases wrote, and programs that were written for them: all of it goes on today.

A folder for each release:

    surface.json    what a program may name
    roots/          snapshots of jobs in simulated processes
    programs/       programs, each with what it had saved when it was killed
    agents/         programs that need an agents' framework
    demos/          the same of demos

`python -m tests.released NAME` adds the folder of a new one, written by the present code. Without a
name it writes only `unreleased`: one root in the form that snapshots have now.
"""

from __future__ import annotations

import lzma
import tarfile
from pathlib import Path

HERE = Path(__file__).parent
RELEASES = ["e2608ce", "d18611c9"]  # the oldest first
UNRELEASED = HERE / "unreleased" / "roots" / "whole"
# Of processes and of the disk that they had; the next ones have others.
GONE = {
    *("__pycache__", "lock", "staging", "status.json"),
    *("events.jsonl", "logs", "sink", "spec.json", "started-0"),  # of a demo
}


def kept(pattern: str) -> list[Path]:
    """Of all releases."""
    return [path for release in RELEASES for path in sorted((HERE / release).glob(pattern))]


def named(path: Path) -> str:
    """For the name of a test."""
    return f"{path.parents[1].name}-{path.name.partition('.')[0]}"


def pack(folder: Path, archive: Path) -> None:
    """The same bytes for the same files. Hard links stay links, and times are not kept."""

    def plain(one: tarfile.TarInfo) -> tarfile.TarInfo:
        one.uid = one.gid = one.mtime = 0
        one.uname = one.gname = ""
        return one

    with lzma.open(archive, "wb", preset=9) as out, tarfile.open(fileobj=out, mode="w") as tar:
        for path in sorted(folder.rglob("*")):
            name = path.relative_to(folder)
            if not GONE & set(name.parts):
                tar.add(path, str(name), recursive=False, filter=plain)


def unpack(archive: Path, folder: Path) -> None:
    with tarfile.open(archive) as tar:
        tar.extractall(folder, filter="tar")
