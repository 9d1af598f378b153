"""Checks that a snapshot matches this root, topology and set of participants."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from quiesce.fsm.ports.outcome import OTHER_RELEASE, SnapshotRejected
from quiesce.storage.format import names
from quiesce.storage.format.fingerprint import difference, fingerprint
from quiesce.storage.format.manifest import Manifest

OTHER_ROOT = (
    "restore it with a FolderStore on its own root, or put back the root.json that was lost"
)
OTHER_TOPOLOGY = "start the job as it was, or start from the trainer's checkpoint"


def check_fit(
    manifest: Manifest, root: str, topology: Mapping[str, Any], formats: Mapping[str, int]
) -> None:
    """Raise `SnapshotRejected` if the root, a format version or the topology differs."""
    check_root(manifest, root)
    check_formats(manifest, formats, sorted(manifest.formats.keys() | formats.keys()))
    topology = _as_far_as_saved(topology, manifest.topology)
    if manifest.fingerprint != fingerprint(topology):
        why = difference(manifest.topology, topology)
        raise SnapshotRejected(manifest.id, "topology", why, OTHER_TOPOLOGY)


def _as_far_as_saved(now: Any, saved: Any) -> Any:
    """Return the topology `now`, with `restart_only` wherever the saved one has that mode.

    A snapshot holds no state of a `restart_only` server, so its current mode is irrelevant (R10).
    """
    if not (isinstance(now, Mapping) and isinstance(saved, Mapping)):
        return now
    if saved.get("mode") == "restart_only":
        return {**now, "mode": saved["mode"]}
    return {name: _as_far_as_saved(facts, saved.get(name)) for name, facts in now.items()}


def check_root(manifest: Manifest, root: str) -> None:
    """Raise `SnapshotRejected` unless the snapshot was written in the root with this uuid."""
    if manifest.fence.root != root:
        why = f"it was written in root {manifest.fence.root}, this is root {root}"
        raise SnapshotRejected(manifest.id, names.MANIFEST, why, OTHER_ROOT)


def check_formats(manifest: Manifest, formats: Mapping[str, int], of: Iterable[str]) -> None:
    """Raise `SnapshotRejected` if a participant in `of` was saved in another format version.

    `formats` holds the version that each participant of this program reads.
    """
    for name in of:
        saved, now = manifest.formats.get(name), formats.get(name)
        if saved != now:
            why = _describe_version_mismatch(saved, now)
            raise SnapshotRejected(manifest.id, f"participant {name!r}", why, OTHER_RELEASE)


def _describe_version_mismatch(saved: int | None, now: int | None) -> str:
    if saved is None:
        return f"not in the snapshot; this program has it, with format version {now}"
    if now is None:
        return f"in the snapshot with format version {saved}; this program has no such participant"
    return f"format version {saved} in the snapshot; this program reads version {now}"
