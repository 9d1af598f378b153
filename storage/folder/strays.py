"""Files in a published snapshot that its manifest does not list (F3.10)."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from pathlib import Path

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.storage.disk import tree
from quiesce.storage.format.manifest import Manifest
from quiesce.storage.format.names import MANIFEST
from quiesce.storage.parts.part import reject

log = logger("quiesce.storage")

ASIDE = ".strays"  # no part's name starts with a dot
_MAX_NAMED = 5


def strays_in(folder: Path, manifest: Manifest) -> list[str]:
    """Return the sorted paths of the snapshot's files that its manifest does not list."""
    listed = {MANIFEST, *(entry.path for entry in manifest.files)}
    try:
        return sorted(tree.files_below(folder, strict=False).keys() - listed)
    except OSError as error:
        reject(folder.name, str(error.filename or folder), error)


def described(strays: Sequence[str]) -> str:
    """Return a warning that names the first few unlisted files."""
    more = f" and {len(strays) - _MAX_NAMED} more" if len(strays) > _MAX_NAMED else ""
    text = f"ignoring files that are not in the manifest: {', '.join(strays[:_MAX_NAMED])}{more}"
    if any(Path(path).name == "root.json" for path in strays):
        text += " (a job used this snapshot as its root: move its work out before this is pruned)"
    return text


def in_part(strays: Sequence[str], part: str) -> list[str]:
    """Return the unlisted files that are in this participant's folder."""
    return [path for path in strays if f"{path}/".startswith(f"{part}/")]


def clear_parts(folder: Path, manifest: Manifest) -> None:
    """Warn about stray files, and move them out of the participants' folders.

    A participant may load everything that its folder contains.
    """
    if not (strays := strays_in(folder, manifest)):
        return
    aside = f"{ASIDE}/{secrets.token_hex(4)}"
    exposed = [path for part in manifest.formats for path in in_part(strays, part)]
    for path in exposed:
        try:
            tree.move_within(folder, path, f"{aside}/{path}")
        except OSError as error:
            why = f"not in the manifest, and a participant could load it ({error.strerror})"
            raise SnapshotRejected(manifest.id, path, why, "remove that file") from error
    moved = f"; moved {len(exposed)} out of participants' folders, to {aside}" if exposed else ""
    log.warning("%s: %s%s", folder, described(strays), moved)
