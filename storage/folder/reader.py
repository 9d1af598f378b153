"""Reads and verifies snapshots, without taking the lock or changing anything.

Restores and commands both use this. A snapshot is fully verified before any of it is used (F3).
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from attrs import field, frozen

from quiesce.fsm.ports.outcome import Anchor, SnapshotRejected
from quiesce.fsm.ports.store import FileEntry, SavedSnapshot
from quiesce.storage.disk import durable, tree
from quiesce.storage.format import names
from quiesce.storage.format.manifest import LIMIT_BYTES, BadManifest, Manifest, decode
from quiesce.storage.format.names import MANIFEST
from quiesce.storage.parts.part import SavedFolder, check_bytes, reject
from quiesce.util.logs import logger

log = logger("quiesce.storage")

ASIDE = ".strays"  # no part's name starts with a dot
_MAX_NAMED = 5
ROWS_DAMAGED = "check the disk. A restore still works, and the damaged rollouts start over"


@frozen
class SnapshotSummary:
    """One entry in a list of snapshots. It comes from the manifest, and no file is verified.

    Attributes:
        counts: The counts that participants reported, under keys such as "gym.rollouts".
        problem: Why the manifest cannot be read, or None.
    """

    id: str
    created_at: str | None = None
    anchor: Anchor | None = None
    parent: str | None = None
    files: int = 0
    size_bytes: int = 0
    counts: Mapping[str, int] = field(factory=dict)
    problem: str | None = None


def open_snapshot(manifest: Manifest, root: Path) -> SavedSnapshot:
    """Return a reader for a verified snapshot below `root`."""
    return manifest.verified(lambda part: SavedFolder(root, manifest.id, part, manifest.files))


def list_snapshots(root: Path | str, key: bytes | None = None) -> list[SnapshotSummary]:
    """Summarize every published snapshot below `root`, oldest first. Raises OSError."""
    path = Path(root)
    found = sorted(filter(names.is_snapshot, durable.names_in(path)), key=names.order_of)
    return [_summary(path / name, key) for name in found]


def read_manifest(path: Path | str, key: bytes | None = None) -> Manifest:
    """Read the manifest of the snapshot in the folder `path`, without checking its files.

    Raises `SnapshotRejected`, or OSError for errors unrelated to the snapshot.
    """
    manifest, folder = manifest_in(path, key), Path(path)
    if manifest.id != folder.name:
        why = (
            f"it belongs to {manifest.id!r}, so the folder was copied or renamed. To rename it "
            f"back, or to quarantine the copy, run: quiesce adopt {folder.parent} {folder.name}"
        )
        raise SnapshotRejected(folder.name, names.MANIFEST, why, way_out="")
    return manifest


def manifest_in(path: Path | str, key: bytes | None = None) -> Manifest:
    """Read a snapshot's manifest, even if its folder was renamed. Raises `SnapshotRejected`."""
    folder = Path(path)
    try:
        manifest = decode(manifest_bytes(folder), key)
    except OSError as error:
        reject(folder.name, names.MANIFEST, error)
    except BadManifest as error:
        raise SnapshotRejected(folder.name, names.MANIFEST, str(error), error.way_out) from error
    if manifest.id != (own := names.snapshot_name(manifest.fence)):
        why = f"its id is {manifest.id!r}, but its fence belongs to {own!r}"
        raise SnapshotRejected(folder.name, names.MANIFEST, why)
    return manifest


def manifest_bytes(folder: Path) -> bytes:
    """Return the bytes of a snapshot folder's manifest, refusing to follow a symlink (F5.2)."""
    fd = durable.open_below(folder.parent, (folder.name,))
    try:
        return durable.read_file(names.MANIFEST, LIMIT_BYTES, fd)
    finally:
        durable.close(fd)


def verify_snapshot(path: Path | str, key: bytes | None = None) -> Manifest:
    """Check the manifest, the set of files, every size and every digest. Reads all bytes.

    Raises `SnapshotRejected` naming the first file that is wrong, and why.
    """
    manifest = read_manifest(path, key)
    check_files(Path(path), manifest)
    return manifest


def verify_any_name(folder: Path, key: bytes | None = None) -> None:
    """Check a snapshot's manifest and files, even if its folder was renamed.

    Raises `SnapshotRejected` if anything is damaged.
    """
    check_files(folder, manifest_in(folder, key))


def check_files(folder: Path, manifest: Manifest, read: Iterable[FileEntry] | None = None) -> None:
    """Check the presence, size and digest of the manifest's files, or raise `SnapshotRejected`.

    A path from the manifest is opened only if the folder's listing has it too (F3.3). `read` limits
    the digest check to the given files.
    """
    expected = {entry.path: entry for entry in manifest.files}
    try:
        found = tree.files_below(folder, strict=False)
    except OSError as error:
        reject(folder.name, str(error.filename or folder), error)
    found.pop(names.MANIFEST, None)
    for path in sorted(expected):
        if path not in found:
            raise SnapshotRejected(folder.name, path, "missing")
        if found[path] == tree.NOT_A_FILE:
            raise SnapshotRejected(folder.name, path, "neither a file nor a directory")
        size_bytes = names.covered_bytes(expected[path], found[path])
        if size_bytes != expected[path].size_bytes and not names.is_row_segment(path):
            why = f"{found[path]} bytes; the manifest says {expected[path].size_bytes}"
            raise SnapshotRejected(folder.name, path, why)
    files = list(manifest.files if read is None else read)
    segments = {file: None for file in files if names.is_row_segment(file.path)}
    check_bytes(folder.parent, folder.name, (file for file in files if file not in segments))
    try:
        check_bytes(folder.parent, folder.name, segments)
    except SnapshotRejected as error:
        raise SnapshotRejected(folder.name, error.what, error.why, ROWS_DAMAGED) from error


def check_restorable(folder: Path, manifest: Manifest) -> None:
    """Do what `check_files` does, but leave the row log's lines to their reader (F12.5)."""
    others = (file for file in manifest.files if not names.is_row_segment(file.path))
    check_files(folder, manifest, others)


def _summary(folder: Path, key: bytes | None) -> SnapshotSummary:
    """Summarize a snapshot from its manifest, or report why that cannot be read."""
    try:
        manifest = read_manifest(folder, key)
    except SnapshotRejected as error:
        return SnapshotSummary(folder.name, problem=f"{error.what}: {error.why}")
    return SnapshotSummary(
        manifest.id,
        manifest.created_at,
        manifest.anchor,
        manifest.parent,
        len(manifest.files),
        sum(entry.size_bytes for entry in manifest.files),
        {
            f"{participant}.{name}": value
            for participant, facts in sorted(manifest.facts.items())
            for name, value in sorted(facts.items())
            if type(value) is int and not name.startswith("_")
        },
    )


# -- stray files, which the manifest does not list (F3.10) -----------------------------------------


def strays_in(folder: Path, manifest: Manifest) -> list[str]:
    """Return the sorted paths of the snapshot's files that its manifest does not list."""
    listed = {MANIFEST, *(entry.path for entry in manifest.files)}
    try:
        return sorted(tree.files_below(folder, strict=False).keys() - listed)
    except OSError as error:
        reject(folder.name, str(error.filename or folder), error)


def describe_strays(strays: Sequence[str]) -> str:
    """Return a warning that names the first few unlisted files."""
    more = f" and {len(strays) - _MAX_NAMED} more" if len(strays) > _MAX_NAMED else ""
    text = f"ignoring files that are not in the manifest: {', '.join(strays[:_MAX_NAMED])}{more}"
    if any(Path(path).name == "root.json" for path in strays):
        text += " (a job used this snapshot as its root: move its work out before this is pruned)"
    return text


def strays_in_part(strays: Sequence[str], part: str) -> list[str]:
    """Return the unlisted files that are in this participant's folder."""
    return [path for path in strays if f"{path}/".startswith(f"{part}/")]


def move_strays_out_of_parts(folder: Path, manifest: Manifest) -> None:
    """Warn about stray files, and move them out of the participants' folders.

    A participant may load everything that its folder contains.
    """
    if not (strays := strays_in(folder, manifest)):
        return
    aside = f"{ASIDE}/{secrets.token_hex(4)}"
    exposed = [path for part in manifest.formats for path in strays_in_part(strays, part)]
    for path in exposed:
        try:
            tree.move_within(folder, path, f"{aside}/{path}")
        except OSError as error:
            why = f"not in the manifest, and a restore could load it ({error.strerror})"
            raise SnapshotRejected(manifest.id, path, why, "remove that file") from error
    moved = f"; moved {len(exposed)} out of the saved parts, to {aside}" if exposed else ""
    log.warning("%s: %s%s", folder, describe_strays(strays), moved)
