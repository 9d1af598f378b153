"""Names of folders below a root, and the ids in them. Nothing but these is ever opened (F5).

Every check is a full match: a name with a line break at its end is another name.
"""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Iterable
from pathlib import Path

from quiesce.fsm.ports.store import Fence

MANIFEST = "manifest.json"
SEALED = "the snapshot is sealed: nothing more goes into it"

_NUMBERS = r"([0-9]{6,12})-([0-9]{6,12})"
_SNAPSHOT = re.compile(f"snapshot_{_NUMBERS}")
_SHORT = re.compile(r"(?:snapshot_)?([0-9]{1,12})-([0-9]{1,12})")
_IN_URL = re.compile(f"(.+?)/(?:snapshots/(?=[^/]+[.]json$))?(snapshot_{_NUMBERS})(?:[.]json|/.*)?")
_DRAFT = re.compile(f"tmp_{_NUMBERS}_[0-9a-f]{{8}}")
_TRASH = re.compile(f"trash_(?:snapshot_{_NUMBERS}|tmp_{_NUMBERS}_[0-9a-f]{{8}})_[0-9a-f]{{8}}")
_PART = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}")
_MAX_DEPTH = 16
_SEGMENT = re.compile(r"(.+?)(?:-[0-9]{6,12}|\.index)?\.jsonl")
LARGEST = 10**12 - 1  # of both numbers of an id

Order = tuple[int, int]  # (incarnation, sequence): greater is newer


def snapshot_name(fence: Fence) -> str:
    """`snapshot_000003-000012`: sorts by incarnation, then sequence; it is also the id."""
    return f"snapshot_{fence.incarnation:06}-{fence.sequence:06}"


def draft_name(fence: Fence) -> str:
    """`tmp_000003-000012_<nonce>`: never used twice, even for the same fence."""
    return f"{_begin_of_draft(fence)}{secrets.token_hex(4)}"


def _begin_of_draft(fence: Fence) -> str:
    return f"tmp_{fence.incarnation:06}-{fence.sequence:06}_"


def trash_name(name: str) -> str:
    return f"trash_{name}_{secrets.token_hex(4)}"


def is_snapshot(name: str) -> bool:
    return _SNAPSHOT.fullmatch(name) is not None


def is_draft(name: str) -> bool:
    return _DRAFT.fullmatch(name) is not None


def is_draft_of(fence: Fence, name: str) -> bool:
    """Is this the unpublished folder of that attempt?"""
    return is_draft(name) and name.startswith(_begin_of_draft(fence))


def is_folder(name: str) -> bool:
    """Of a snapshot, published or not."""
    return is_snapshot(name) or is_draft(name)


def incarnation_of(folder: str) -> int:
    """Whose folder it is: one that `is_folder` knows."""
    return int(re.split("[_-]", folder)[1])


def is_trash(name: str) -> bool:
    return _TRASH.fullmatch(name) is not None


def order_of(snapshot: str) -> Order:
    """(incarnation, sequence) of a snapshot's id. Raises ValueError for anything else."""
    match = _SNAPSHOT.fullmatch(snapshot)
    if match is None:
        raise ValueError(f"{snapshot!r} is not a snapshot id such as 'snapshot_000003-000012'")
    return int(match[1]), int(match[2])


def in_the_way(snapshots: Iterable[str], incarnation: int, sequence: int) -> list[str]:
    """Ids that this incarnation, which has given out `sequence`, would still give out, in order:
    somebody else made these. Ids that nothing could come after are no ground to go on from."""
    first, last = (incarnation, sequence), (incarnation, LARGEST)
    return sorted(
        (snapshot for snapshot in snapshots if first < order_of(snapshot) < last), key=order_of
    )


def said_of(found: list[str]) -> str:
    """What was found, and what to do."""
    more = f" and {len(found) - 1} more" if len(found) > 1 else ""
    return (
        f"{found[-1]}{more} stands where this controller's own snapshots are to go, and is not of "
        f"its making: another tool's, or a copy. Later ids are used. Move it out of the root; if "
        f"it is a snapshot under a wrong name: quiesce adopt"
    )


def name_in(root: Path, folder: str | Path) -> str:
    """The name of a folder in `root`, which may be given as a path: only its last component is used
    (F5.1). Raises ValueError for a path that leads elsewhere."""
    path = Path(os.path.expanduser(folder))
    if len(path.parts) > 1 and path.absolute().parent.resolve() != root.resolve():
        raise ValueError(f"{str(folder)!r} is not a folder in the snapshot root {root}")
    return path.name


def long_id(text: str) -> str:
    """`snapshot_000002-000005` for `2-5` (F5.7). Other text comes back unchanged."""
    match = _SHORT.fullmatch(text.strip())
    return snapshot_name(Fence("", int(match[1]), int(match[2]))) if match else text


def split_url(url: str) -> tuple[str, str | None]:
    """The URL of a root, and the id of the snapshot in it if `url` points at one."""
    match = _IN_URL.fullmatch(url)
    return (match[1], match[2]) if match else (url, None)


def id_of(snapshot: str, root: Path) -> str:
    """The id in `snapshot`, or in the path of its folder in `root`. Raises ValueError."""
    name = long_id(name_in(root, snapshot))
    order_of(name)
    return name


def check_draft(name: str) -> str:
    """`name` if it is an unpublished folder's: nothing else is written into. Raises ValueError."""
    if not is_draft(name):
        raise ValueError(
            f"{name!r} is not the name of an unpublished folder; ask for an id, not a path"
        )
    return name


def check_parts(path: str) -> tuple[str, ...]:
    """The components of a path inside a snapshot ("gym/agent/agent0"). Raises ValueError.

    Letters, digits, "_", "." and "-" only, no component begins with "." or "-", at most 16 deep.
    """
    parts = tuple(path.split("/"))
    if len(parts) > _MAX_DEPTH or not all(_PART.fullmatch(part) for part in parts):
        raise ValueError(
            f"{path!r} cannot be a folder or file of a snapshot: use letters, digits and '_.-', "
            f"at most {_MAX_DEPTH} components, none of them empty or beginning with '.' or '-'"
        )
    return parts


# -- records in several files (F8) -----------------------------------------------------------------


def segment_of(records: str, number: int) -> str:
    """`journals-000003.jsonl`: the third segment of the records called `journals`."""
    return f"{records}-{number:06}.jsonl"


def index_of(records: str) -> str:
    """Which segments there are, and what in them does not count any more."""
    return f"{records}.index.jsonl"


def records_in(file: str) -> str | None:
    """What the records are called that a file holds, or is the index of; None for other files."""
    match = _SEGMENT.fullmatch(file)
    return match and match[1]
