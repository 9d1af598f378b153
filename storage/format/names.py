"""Builds and validates snapshot ids and the names below a root.

Only names that match these patterns are ever opened (F5). Every check is a full match, so a name
with a trailing newline does not pass.
"""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Iterable
from pathlib import Path

from quiesce.fsm.ports.store import Fence, FileEntry

MANIFEST = "manifest.json"
SEALED = "the snapshot is sealed, so no files can be added"

_NUMBERS = r"([0-9]{6,12})-([0-9]{6,12})"
_SNAPSHOT = re.compile(f"snapshot_{_NUMBERS}")
_SHORT = re.compile(r"(?:snapshot_)?([0-9]{1,12})-([0-9]{1,12})")
_IN_URL = re.compile(f"(.+?)/(?:snapshots/(?=[^/]+[.]json$))?(snapshot_{_NUMBERS})(?:[.]json|/.*)?")
_DRAFT = re.compile(f"tmp_{_NUMBERS}_[0-9a-f]{{8}}")
_TRASH = re.compile(f"trash_(?:snapshot_{_NUMBERS}|tmp_{_NUMBERS}_[0-9a-f]{{8}})_[0-9a-f]{{8}}")
_PART = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}")
_MAX_DEPTH = 16
_SEGMENT = re.compile(r"(.+?)(?:-[0-9]{6,12}|\.index)?\.jsonl")
_ROW_SEGMENT = re.compile(r"data_plane/rows-[0-9a-f]{10}-c?[0-9]{6,12}\.log")
_LOG_SEGMENT = re.compile(r"records-([0-9a-f]{12})-([0-9]{6,12})\.log")
LARGEST = 10**12 - 1  # the maximum incarnation and sequence in an id

Order = tuple[int, int]  # (incarnation, sequence): greater is newer


def snapshot_name(fence: Fence) -> str:
    """Return the snapshot's id, which is also its folder name: `snapshot_000003-000012`.

    Ids sort by the number of the trainer's start, then by that of the operation.
    """
    return f"snapshot_{fence.incarnation:06}-{fence.sequence:06}"


def draft_name(fence: Fence) -> str:
    """Return a unique name for an unpublished folder: `tmp_000003-000012_<nonce>`."""
    return f"{_draft_name_prefix(fence)}{secrets.token_hex(4)}"


def _draft_name_prefix(fence: Fence) -> str:
    return f"tmp_{fence.incarnation:06}-{fence.sequence:06}_"


def trash_name(name: str) -> str:
    """Return a unique name for a folder that is about to be deleted."""
    return f"trash_{name}_{secrets.token_hex(4)}"


def is_snapshot(name: str) -> bool:
    """Return whether `name` is the name of a published snapshot's folder."""
    return _SNAPSHOT.fullmatch(name) is not None


def is_draft(name: str) -> bool:
    """Return whether `name` is the name of an unpublished snapshot's folder."""
    return _DRAFT.fullmatch(name) is not None


def is_draft_of(fence: Fence, name: str) -> bool:
    """Return whether `name` is the unpublished folder of the save with this fencing token."""
    return is_draft(name) and name.startswith(_draft_name_prefix(fence))


def is_folder(name: str) -> bool:
    """Return whether `name` is the name of a published or unpublished snapshot folder."""
    return is_snapshot(name) or is_draft(name)


def incarnation_of(folder: str) -> int:
    """Return the trainer start number in a folder's name: 3 for `snapshot_000003-000012`."""
    return int(re.split("[_-]", folder)[1])


def is_trash(name: str) -> bool:
    """Return whether `name` is the name of a folder that is being deleted."""
    return _TRASH.fullmatch(name) is not None


def order_of(snapshot: str) -> Order:
    """Return a snapshot id's (trainer start number, operation number), or raise ValueError."""
    match = _SNAPSHOT.fullmatch(snapshot)
    if match is None:
        raise ValueError(f"{snapshot!r} is not a snapshot id such as 'snapshot_000003-000012'")
    return int(match[1]), int(match[2])


def foreign_ids(snapshots: Iterable[str], incarnation: int, sequence: int) -> list[str]:
    """Return, in order, the existing snapshot ids that this trainer's later saves would reuse.

    `incarnation` is the number of this trainer start, and `sequence` that of its latest operation.
    Something else must have created the snapshots with a higher sequence. An id with the maximum
    sequence is ignored, because no id could follow it.
    """
    first, last = (incarnation, sequence), (incarnation, LARGEST)
    return sorted(
        (snapshot for snapshot in snapshots if first < order_of(snapshot) < last), key=order_of
    )


def foreign_ids_message(found: list[str]) -> str:
    """Return a warning about the snapshots in `found`, whose ids this trainer was about to use.

    It ends with a command, to which the caller appends the root and the snapshot's id.
    """
    more = f" and {len(found) - 1} more" if len(found) > 1 else ""
    return (
        f"{found[-1]}{more} has an id that this controller was about to use, so later ids are "
        "used. It is a copy or another tool's. Move it out of the root or, if it is a misnamed "
        "snapshot, run: quiesce adopt"
    )


def name_in(root: Path, folder: str | Path) -> str:
    """Return the bare name of `folder`, which is the name or path of a folder in `root` (F5.1).

    Raises ValueError for a path that is not directly in `root`.
    """
    path = Path(os.path.expanduser(folder))
    if len(path.parts) > 1 and path.absolute().parent.resolve() != root.resolve():
        raise ValueError(f"{str(folder)!r} is not a folder in the snapshot root {root}")
    return path.name


def long_id(text: str) -> str:
    """Expand a short snapshot id such as `2-5` to `snapshot_000002-000005`.

    Other text is returned unchanged.
    """
    match = _SHORT.fullmatch(text.strip())
    return snapshot_name(Fence("", int(match[1]), int(match[2]))) if match else text


def split_url(url: str) -> tuple[str, str | None]:
    """Split a URL into the root's URL and the id of the snapshot it points at, or None."""
    match = _IN_URL.fullmatch(url)
    return (match[1], match[2]) if match else (url, None)


def resolve_id(snapshot: str, root: Path) -> str:
    """Return the full id for a snapshot given by id or by path, or raise ValueError."""
    name = long_id(name_in(root, snapshot))
    order_of(name)
    return name


def check_draft(name: str) -> str:
    """Return `name` if it names an unpublished folder, or raise ValueError.

    Only unpublished folders may be written to.
    """
    if not is_draft(name):
        raise ValueError(
            f"{name!r} is not the name of an unpublished folder. Pass a name, not a path"
        )
    return name


def split_path(path: str) -> tuple[str, ...]:
    """Split a path inside a snapshot, such as "gym/agent/agent0", into validated components.

    Raises ValueError unless there are at most 16, each made of letters, digits, "_", "." and "-",
    and none starting with "." or "-".
    """
    parts = tuple(path.split("/"))
    if len(parts) > _MAX_DEPTH or not all(_PART.fullmatch(part) for part in parts):
        raise ValueError(
            f"{path!r} cannot be a folder or file of a snapshot: use letters, digits and '_.-', "
            f"at most {_MAX_DEPTH} components, none of them empty or beginning with '.' or '-'"
        )
    return parts


# -- records in several files (F8) -----------------------------------------------------------------


def is_append_only(path: str) -> bool:
    """Return whether a snapshot's file may grow, so that its entry covers only its beginning.

    These are the files of record logs and of the row log. A user's `train.log` is not one, because
    code that opens it by its path would read bytes that no digest covers.
    """
    folder, _, name = path.rpartition("/")
    return name.endswith(".log") and (folder == "data_plane" or bool(segment_of(name)))


def is_row_segment(path: str) -> bool:
    """Return whether this is a file of the row log, whose reader verifies each line (F12.5)."""
    return bool(_ROW_SEGMENT.fullmatch(path))


def covered_bytes(entry: FileEntry, found_bytes: int) -> int:
    """Return how much of a file of `found_bytes` is compared with its manifest entry."""
    return min(found_bytes, entry.size_bytes) if is_append_only(entry.path) else found_bytes


def segment_name(log: str, number: int) -> str:
    """Return the name of one file of a record log: `records-5f0c1a9e77b2-000003.log`."""
    return f"records-{log}-{number:06}.log"


def segment_of(path: str) -> tuple[str, int] | None:
    """Return the log and number of a record log's file, or None for any other file."""
    match = _LOG_SEGMENT.fullmatch(path.rpartition("/")[2])
    return (match[1], int(match[2])) if match else None


def records_in(file: str) -> str | None:
    """Return the name of the collection that a file holds or indexes, or None for other files."""
    match = _SEGMENT.fullmatch(file)
    return match and match[1]
