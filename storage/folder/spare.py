"""Reuses a pruned snapshot's folder for the next save.

Successive snapshots mostly have the same directories, with links to the same logs. Creating,
fsyncing and deleting those for each save would cost more than writing what changed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path

from attrs import define, field

from quiesce.storage.disk import durable, tree


@define
class Spare:
    """What remains in a pruned snapshot's folder. Paths are relative to it, and it is "".

    Attributes:
        files: Links to append-only files.
        folders: The names of each directory's subdirectories.
        changed: The directories from which something was deleted since they were fsynced.
    """

    files: set[str] = field(factory=set)
    folders: dict[str, set[str]] = field(factory=dict)
    changed: set[str] = field(factory=set)

    @classmethod
    def of(cls, path: Path) -> Spare:
        """List a sealed folder. Raises OSError."""
        return cls(set(tree.files_below(path)), tree.subfolders(path))

    def trim(self, path: Path, wanted: Collection[str]) -> None:
        """Delete the files that are not `wanted`, and the directories that lead to none."""
        for file in self.files.difference(wanted):
            durable.remove_below(path.parent, (path.name, *file.split("/")))
            self.files.remove(file)
            self.changed.add(_parent(file))
        for folder in sorted(self.folders.keys() - _ancestors(wanted), reverse=True):
            durable.remove_empty_below(path.parent, (path.name, *folder.split("/")))
            del self.folders[folder]
            self.changed.add(_parent(folder))

    def is_durable(self, folder: str, children: set[str], *, is_synced: bool) -> bool:
        """Return whether a directory that now has these subdirectories needs no fsync.

        `is_synced` says whether its writer has fsynced it, if it added any files.
        """
        if not folder or folder in self.changed:
            return False
        return children == self.folders.get(folder) or (is_synced and not children)


def _parent(path: str) -> str:
    return path.rpartition("/")[0]


def _ancestors(paths: Iterable[str]) -> set[str]:
    found = {""}
    for path in paths:
        folder = path
        while (folder := _parent(folder)) not in found:
            found.add(folder)
    return found
