"""Compatibility fixtures: the snapshots and programs of earlier releases must still work.

Each release has a folder:

    roots/          snapshots of jobs in simulated processes
    programs/       programs, each with what it had saved when it was killed
    agents/         programs that need an agent framework
    demos/          demos, each with what it had saved when it was killed
    jobs/           the same for `Job`, `LocalJob`, `quiesce run` and the manual's programs
    frameworks/     the same for those of the manual's programs that need an agent framework
    terminals/      the same for a job with containers

`python -m tests.released COMMIT` writes the folder of a new release. Without a commit it writes
only `unreleased`, which is one root in the current snapshot format.
"""

from __future__ import annotations

import lzma
import tarfile
from pathlib import Path

import pytest

pytest.register_assert_rewrite("tests.released.jobs")

HERE = Path(__file__).parent
# These commits are two builds of 0.1.0, then 0.2.0, 0.3.0 and 0.4.0. The oldest comes first.
RELEASES = ["e2608ce", "d18611c9", "8ccfb996", "d6839125", "28e9c2e4"]
UNRELEASED = HERE / "unreleased" / "roots" / "whole"
# The newest root whose records are plain files, which a test can edit.
JSONL_ROOT = HERE / "8ccfb996" / "roots" / "whole"
# These files are not archived, because they are specific to the old processes and their disk.
GONE = {
    *("__pycache__", "lock", "staging", "status.json"),
    *("events.jsonl", "logs", "sink", "spec.json", "started-0"),  # A demo writes these.
}


def kept(pattern: str) -> list[Path]:
    """Return the paths that match `pattern` in the folders of all releases."""
    return [path for release in RELEASES for path in sorted((HERE / release).glob(pattern))]


def named(path: Path) -> str:
    """Return a test id for the path, made of its release and its name."""
    return f"{path.parents[1].name}-{path.name.partition('.')[0]}"


def pack(folder: Path, archive: Path) -> None:
    """Write a reproducible archive, which preserves hard links and omits times and owners."""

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
