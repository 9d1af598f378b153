"""Signs the snapshots that a root already has (F10.3 to F10.5)."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from attrs import frozen

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.storage.folder.access import sign_command
from quiesce.storage.folder.reader import manifest_bytes, read_manifest
from quiesce.storage.folder.root import Root, read_identity
from quiesce.storage.format import names
from quiesce.storage.format.compatibility import check_root
from quiesce.storage.format.manifest import Manifest, encode, is_signed


@frozen
class Signed:
    """The result of signing one snapshot.

    Attributes:
        changed: Whether its manifest was replaced.
        problem: Why it was not signed, or None.
    """

    id: str
    changed: bool = False
    problem: str | None = None


def sign(
    root: Root, key: bytes, *, old_key: bytes | None = None, only: str | None = None
) -> Iterator[Signed]:
    """Verify and sign each snapshot under the root's lock. Raises OSError.

    The newest is signed first, so that after an interruption a restore with the key does not fall
    back to an older one. `only` selects a single snapshot, which the caller vouches for.
    """
    identity = read_identity(root.path)
    with root.locked_as_it_is():
        found = [only] if only else sorted(root.snapshots(), key=names.order_of, reverse=True)
        signed = {snapshot for snapshot in found if _has_signature(root, snapshot)}
        for index, snapshot in enumerate(found):
            try:
                if snapshot in signed:
                    manifest = _authenticated(root, snapshot, key, old_key)
                else:
                    manifest = read_manifest(root.path / snapshot)
                    if not only and (old_key or signed.intersection(found[index:])):
                        raise _suspicious(root, snapshot)
                check_root(manifest, identity)
                root.check(manifest)
            except SnapshotRejected as error:
                yield Signed(snapshot, problem=f"{error.what}: {error.why}")
                continue
            # Sign what was verified, even if the file has changed since.
            data = encode(manifest, key)
            if changed := data != manifest_bytes(root.path / snapshot):
                root.replace_manifest(snapshot, data)
            yield Signed(snapshot, changed)


def _has_signature(root: Root, snapshot: str) -> bool:
    with contextlib.suppress(OSError):  # reading the manifest reports it
        return is_signed(manifest_bytes(root.path / snapshot))
    return False


def _authenticated(root: Root, snapshot: str, key: bytes, old_key: bytes | None) -> Manifest:
    """Read a manifest that is signed with either key, or raise `SnapshotRejected`."""
    if old_key is not None:
        with contextlib.suppress(SnapshotRejected):
            return read_manifest(root.path / snapshot, old_key)
    return read_manifest(root.path / snapshot, key)


def _suspicious(root: Root, snapshot: str) -> SnapshotRejected:
    """Return the error for an unsigned snapshot in a root that already had a key."""
    why = (
        f"unsigned in a root that already had a key, so it may be forged. If you know that it is "
        f"yours: {sign_command(root.name)} {snapshot}"
    )
    return SnapshotRejected(snapshot, names.MANIFEST, why)
