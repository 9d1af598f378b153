"""The write-ahead journal files of agent servers (L12).

They are at `journals/<incarnation>/<rollout>.d/<run>.jsonl` below the root. Each run has its own
file, so a run that continues after it was declared lost cannot corrupt that of its successor.

These functions block, and do not fsync. A closed file survives a crash of its process, and on a
shared file system also a crash of its machine.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path

from quiesce.participants.gym.protocol.wire import RunId
from quiesce.storage.disk import durable, tree

FOLDER = "journals"


def append(root: Path, rollout_id: str, run: RunId, lines: bytes, *, first: bool) -> None:
    """Append lines to a run's journal file, which is created if they are the `first`."""
    name, place = f"{run.attempt_index}.jsonl", _place(rollout_id, run.incarnation)
    with durable.opened(durable.open_below(root, place, make_from=0 if first else None)) as folder:
        opening = durable.create_file if first else durable.append_to
        with durable.opened(opening(name, folder)) as file:
            durable.write_all(file, lines, name)


def last_before(root: Path, rollout_id: str, run: RunId, lineage: int) -> list[bytes]:
    """Return the complete lines of the latest earlier run of this history that has any."""
    with contextlib.suppress(FileNotFoundError):
        place = _place(rollout_id, run.incarnation)
        with durable.opened(durable.open_below(root, place)) as folder:
            for attempt_index in reversed(range(lineage, run.attempt_index)):
                with contextlib.suppress(FileNotFoundError):
                    content = b"".join(durable.chunks_of(f"{attempt_index}.jsonl", folder))
                    if lines := content.split(b"\n")[:-1]:
                        return lines
    return []


def rollouts_up_to(root: Path, incarnation: int) -> list[str]:
    """Return the ids of rollouts with journal files of this or an earlier incarnation."""
    found = list[str]()
    with contextlib.suppress(OSError):  # Other replicas remove folders meanwhile.
        for name in durable.names_in(root / FOLDER):
            if name.isdecimal() and int(name) <= incarnation:
                found += (it.removesuffix(".d") for it in durable.names_in(root / FOLDER / name))
    return found


def remove(root: Path, rollouts: Iterable[tuple[str, int]]) -> None:
    """Remove the files of these (rollout id, incarnation) pairs."""
    for rollout in rollouts:
        tree.remove_tree(root.joinpath(*_place(*rollout)))


def remove_older(root: Path, incarnation: int) -> None:
    """Remove the files of earlier incarnations, ignoring errors since all replicas race here."""
    with contextlib.suppress(OSError):
        for name in durable.names_in(root / FOLDER):
            if name.isdecimal() and int(name) < incarnation:
                tree.remove_tree(root / FOLDER / name)


def _place(rollout_id: str, incarnation: int) -> tuple[str, ...]:
    """Return the path components of a rollout's journal folder, relative to the root."""
    return FOLDER, str(incarnation), f"{rollout_id}.d"
