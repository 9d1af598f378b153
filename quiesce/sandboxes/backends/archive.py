"""A folder of sandbox states that outlive their rollouts and the snapshots."""

from __future__ import annotations

import hashlib
import secrets
from pathlib import Path

from quiesce.storage.disk.contents import Contents


class StateArchive:
    """Stores named records and the contents that they need. Equal contents are stored once.

    Processes may share the folder. Files are not fsynced, so `read` verifies all of them. All
    methods block.
    """

    def __init__(self, folder: Path) -> None:
        self.folder, self._contents = folder, folder / "contents"

    def __contains__(self, name: str) -> bool:
        return (self.folder / name).is_file()

    def write(self, name: str, record: bytes, needed: frozenset[str], contents: Contents) -> None:
        """Store a record, and the contents with the digests `needed`."""
        self.folder.mkdir(0o700, parents=True, exist_ok=True)
        self._contents.mkdir(exist_ok=True)
        for digest in needed:
            if not (self._contents / digest).exists():
                _replace(self._contents / digest, contents.get(digest))
        body = " ".join(needed).encode() + b"\n" + record
        _replace(self.folder / name, hashlib.sha256(body).hexdigest().encode() + b"\n" + body)

    def read(self, name: str, contents: Contents) -> tuple[bytes, frozenset[str]] | None:
        """Fill `contents`, and return a record and its digests, or None if missing or damaged."""
        try:
            checksum, _, body = (self.folder / name).read_bytes().partition(b"\n")
            if hashlib.sha256(body).hexdigest().encode() != checksum:
                return None
            digests, _, record = body.partition(b"\n")
            needed = frozenset(digests.decode().split())
            for digest in needed:
                path = self._contents / Path(digest).name
                if contents.add(path.read_bytes()) != digest:
                    path.unlink()  # so that the next write replaces it
                    return None
        except FileNotFoundError:
            return None
        return record, needed

    def prune(self, needed: frozenset[str]) -> None:
        """Delete all other contents. No other process may be writing."""
        for path in self._contents.iterdir():
            if path.name not in needed:
                path.unlink()


def _replace(path: Path, data: bytes) -> None:
    draft = path.with_name(f".{secrets.token_hex(8)}")
    try:
        draft.write_bytes(data)
        draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)
