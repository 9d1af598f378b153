"""Encodes, signs and decodes the manifest, which lists what a snapshot holds.

The manifest is written last, and is read and strictly validated before any other file (F3).
"""

from __future__ import annotations

import hashlib
import hmac
import json
import re
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

import msgspec
from attrs import frozen

from quiesce.fsm.ports.outcome import DAMAGED, OTHER_RELEASE, Anchor, BadValue
from quiesce.fsm.ports.store import (
    MANIFEST_BYTES,
    TOO_LONG,
    Fence,
    FileEntry,
    SavedPart,
    SavedSnapshot,
)
from quiesce.fsm.ports.strict import read, write
from quiesce.storage.format.fingerprint import fingerprint
from quiesce.storage.format.jsontext import as_read, canonical, strict_loads
from quiesce.storage.format.keys import doubt, normalized
from quiesce.storage.format.names import MANIFEST

SCHEMA_VERSION = 1
LIMIT_BYTES = MANIFEST_BYTES
FIRST_BYTES = b'{\n "anchor": '
GIVE_KEY = "give the key that it was signed with: QUIESCE_KEY_FILE, key=... or --key-file"
SIGN_COMMAND = "quiesce sign ROOT"
NOT_SIGNED = f"if you trust everyone who could write to the root, run: {SIGN_COMMAND}"
# Only top-level keys follow a newline and exactly one space, because nested keys are indented
# further and JSON strings contain no raw newlines.
_DIGEST = re.compile(rb'\n "digest": "([a-z0-9:-]{1,100})",')
_LINE = re.compile(rb'\n *+("(?:[^"\\]++|\\.)*+":)? ?')  # A line's indentation and key.
_VERSION = re.compile(rb'\n "schema_version": ([0-9]{1,9}),')


class BadManifest(ValueError):
    """The bytes are not a valid manifest. `way_out` tells the user what to do."""

    def __init__(self, why: str, way_out: str = DAMAGED) -> None:
        super().__init__(why)
        self.way_out = way_out


@frozen
class Body:
    """The fields of a manifest that the engine supplies.

    Attributes:
        topology: The settings that must be equal at restore.
        config: The resolved configuration, for information only.
        anchor: The trainer checkpoint that the snapshot belongs to.
        formats: Each participant's format version.
        facts: What each participant returned when it saved.
    """

    topology: dict[str, Any]
    config: dict[str, Any]
    anchor: Anchor | None
    formats: dict[str, int]
    facts: dict[str, dict[str, Any]]


@frozen
class Manifest(Body):
    """A snapshot's complete metadata. `parent` is the snapshot that this one continues from."""

    schema_version: int
    id: str
    fence: Fence
    parent: str | None
    created_at: str  # ISO 8601, in UTC; never used to order snapshots
    fingerprint: str
    files: tuple[FileEntry, ...]
    counts: dict[str, int]

    def verified(self, part: Callable[[str], SavedPart]) -> SavedSnapshot:
        """Return this verified snapshot as a `SavedSnapshot` whose parts are opened by `part`."""
        return SavedSnapshot(self.id, self.fence, self.anchor, self.facts, self.formats, part)


def body_of(data: Any) -> Body:
    """Validate the body that was passed to `seal`. Raises `BadInput` naming every bad key."""
    return read(Body, write(data), "the manifest's body")


def encode(manifest: Manifest, key: bytes | None = None) -> bytes:
    """Return the bytes of `manifest.json`, including its own digest or signature.

    Raises ValueError or TypeError for a value that JSON cannot represent.
    """
    return _encode(manifest, key and normalized(key))


def _encode(manifest: Manifest, key: bytes | None) -> bytes:
    """Encode the manifest like `encode`, but sign with the key exactly as given."""
    body = as_read(write(manifest))
    whole = {**body, "digest": _digest(canonical(body), key)}
    try:  # This gives the same bytes as the fallback below, ten times as fast.
        plain = json.dumps(whole, sort_keys=True, allow_nan=False).encode()
        return msgspec.json.format(plain, indent=1) + b"\n"
    except msgspec.DecodeError:  # a lone surrogate, as in a path that is not UTF-8
        return json.dumps(whole, indent=1, sort_keys=True, allow_nan=False).encode() + b"\n"


def to_publish(manifest: Manifest, key: bytes | None = None) -> bytes:
    """Encode a manifest, and check that it can be decoded again.

    Raises ValueError if it cannot, because the snapshot could never be restored. If it is too long,
    the error is a `BadValue` that names the participant with the largest share.
    """
    data = encode(manifest, key)
    if len(data) > LIMIT_BYTES:
        shares = _shares(manifest)
        most = max(shares, key=shares.__getitem__, default=None)
        whose = f"most of it is {most}'s facts, topology and names of files"
        raise BadValue(MANIFEST, f"{len(data)} bytes, and {whose}; {TOO_LONG}", most)
    decode(data, key)
    return data


def _shares(manifest: Manifest) -> Counter[str]:
    """Estimate how many bytes of the manifest each participant accounts for."""
    shares = Counter[str]()
    for said in (manifest.facts, manifest.topology):
        shares.update({name: len(canonical(value)) for name, value in said.items()})
    for entry in manifest.files:
        shares[entry.path.partition("/")[0]] += len(entry.path) + len(entry.sha256)
    return shares


def decode(data: bytes, key: bytes | None = None) -> Manifest:
    """Parse a manifest. Raises `BadManifest` for anything that `encode` did not write."""
    try:
        manifest = read(Manifest, strict_loads(_authenticated(data, key)), MANIFEST)
        whole = any(_encode(manifest, form) == data for form in _forms(key))
    except BadManifest:
        raise
    except (ValueError, TypeError, RecursionError) as error:
        raise BadManifest(str(error)) from error
    if not whole:
        raise BadManifest("not byte for byte what this program writes")
    if manifest.fingerprint != fingerprint(manifest.topology):
        raise BadManifest("the fingerprint in it is not that of its topology")
    if manifest.counts != counts_of(manifest.files):
        raise BadManifest("its counts are not those of the files that it names")
    return manifest


def _forms(key: bytes | None) -> Iterable[bytes | None]:
    """Return the normalized key and the raw key, since a signature by either is valid (F10.2)."""
    return dict.fromkeys((key and normalized(key), key))


def is_signed(data: bytes) -> bool:
    """Return whether the manifest has a signature, valid or not."""
    digest = _DIGEST.search(data)
    return digest is not None and digest[1].startswith(b"hmac-")


def claims_to_be(data: bytes, snapshot: str, root: str) -> bool:
    """Return whether a manifest claims to be this snapshot of this root.

    The bytes are untrusted, so they are searched and not parsed.
    """
    named = f'\n "id": {json.dumps(snapshot)},\n', f'\n  "root": {json.dumps(root)},\n'
    return all(text.encode() in data for text in named)


def _authenticated(data: bytes, key: bytes | None) -> bytes:
    """Check the digest and return the body in canonical form, or raise `BadManifest`.

    Only white space is removed before the check, so with a key, forged bytes are never parsed.
    """
    version, digest = _VERSION.search(data), _DIGEST.search(data)
    if version and int(version[1]) != SCHEMA_VERSION:
        why = f"schema version {int(version[1])}; this program reads version {SCHEMA_VERSION}"
        raise BadManifest(why, OTHER_RELEASE)
    if not (version and digest):
        raise BadManifest("no schema version or no digest in it: cut off, or another program's")
    body = _without_spaces(data, digest)
    if not any(hmac.compare_digest(digest[1], _digest(body, k).encode()) for k in _forms(key)):
        raise BadManifest(*_why(digest[1], key))
    return body


def _without_spaces(data: bytes, digest: re.Match[bytes]) -> bytes:
    """Return the encoded manifest in canonical form, without its digest."""
    body = data[: digest.start()] + data[digest.end() :].removesuffix(b"\n")
    try:
        return msgspec.json.format(body, indent=-1)
    except (msgspec.MsgspecError, RecursionError):  # a lone surrogate, or invalid JSON
        return _LINE.sub(rb"\1", body)  # equivalent, but thirty times as slow


def counts_of(files: Iterable[FileEntry]) -> dict[str, int]:
    """Return the number of files and their total size, as `files` and `bytes`."""
    sizes = [entry.size_bytes for entry in files]
    return {"files": len(sizes), "bytes": sum(sizes)}


def _digest(body: bytes, key: bytes | None) -> str:
    """Return the SHA-256 of a canonical body, or its HMAC if there is a key."""
    if key is None:
        return "sha256:" + hashlib.sha256(body).hexdigest()
    return "hmac-sha256:" + hmac.new(key, body, hashlib.sha256).hexdigest()


def _why(digest: bytes, key: bytes | None) -> tuple[str, str]:
    """Return why the digest does not match, and what the user should do."""
    if digest.startswith(b"hmac-") and key is None:
        return "it is signed, and no key is configured", GIVE_KEY
    if not digest.startswith(b"hmac-") and key is not None:
        return "it is not signed, and a key is configured", NOT_SIGNED
    if key is None:
        return "its digest does not match: changed after it was written", DAMAGED
    cause = f", which {why}" if (why := doubt(key)) else ""
    return (
        f"its signature does not match the key{cause}: it was signed with another key, or edited",
        f"{GIVE_KEY}. If the key is right, {DAMAGED}",
    )
