"""Encodes, signs and decodes the manifest, which lists what a snapshot holds.

The manifest is written last, and is read and strictly validated before any other file (F3).
"""

from __future__ import annotations

import codecs
import hashlib
import hmac
import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import msgspec
from attrs import frozen

from quiesce.fsm.ports.outcome import DAMAGED, OTHER_RELEASE, Anchor, SnapshotRejected
from quiesce.fsm.ports.store import (
    MANIFEST_BYTES,
    TOO_LONG,
    Fence,
    FileEntry,
    SavedPart,
    SavedSnapshot,
)
from quiesce.storage.format import names
from quiesce.storage.format.names import MANIFEST
from quiesce.util.errors import BadValue
from quiesce.util.jsontext import canonical, round_trip, strict_loads
from quiesce.util.strict import read, write

_MAX_DIFFERENCES = 5  # differences to list; the rest are only counted

# UTF-32 comes first: its little-endian mark starts with UTF-16's.
_ENCODINGS = {
    rb"\xff\xfe\0\0|\0\0\xfe\xff": "utf-32",
    rb"\xff\xfe|\xfe\xff": "utf-16",
    rb"([^\0]\0)+\Z": "utf-16-le",
    rb"(\0[^\0])+\0?\Z": "utf-16-be",
}
_INVISIBLE = re.compile("[\ufeff\u200b]|\x1a\\Z")
_QUOTES = ('""', "''", "\u201c\u201d", "\u2018\u2019")
_KEY_MISTAKES = {
    r"\A\Z": "has only blanks or quotes",
    r"\A\{\\rtf": "was saved as rich text",
    r"\n": "has several lines",
    r"\A(export )?\w+ ?[=:] ?[^=]": "starts with a name, as in NAME=value",
    r"\A\$[{(A-Za-z_]": "looks like an unexpanded variable",
    r"\A[~.]{0,2}/[^+=]*\Z": "looks like a path (a file goes in QUIESCE_KEY_FILE)",
    r"\A[\"']|[\"']\Z": "has an unmatched quote",
    r"\s": "has a blank inside",
}

SCHEMA_VERSION = 3  # Version 1 has no append-only files, and 2 no lines that are named by digest.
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

OTHER_ROOT = (
    "restore it with a FolderStore on its own root, or put back the root.json that was lost"
)
OTHER_TOPOLOGY = "start the job as it was, or start in a new folder"


# -- topologies, which must be equal at save and at restore ----------------------------------------


def fingerprint(topology: Mapping[str, Any]) -> str:
    """Return the hex SHA-256 of the topology's canonical JSON, which ignores key order.

    Raises ValueError or TypeError for a value that JSON cannot represent.
    """
    return hashlib.sha256(canonical(round_trip(topology))).hexdigest()


def difference(saved: Mapping[str, Any], now: Mapping[str, Any]) -> str:
    """Describe how two topologies differ, or return "" if they are equal."""
    found = list(_differences(round_trip(saved), round_trip(now), ""))
    if not found:
        return ""
    more = f"; and {len(found) - _MAX_DIFFERENCES} more" if len(found) > _MAX_DIFFERENCES else ""
    return "; ".join(found[:_MAX_DIFFERENCES]) + more


def _differences(saved: Any, now: Any, path: str) -> Iterator[str]:
    """Yield a message for each nested value that differs, with its dotted key below `path`."""
    if isinstance(saved, Mapping) and isinstance(now, Mapping):
        for key in sorted(saved.keys() | now.keys()):
            below = f"{path}.{key}" if path else str(key)
            if key not in now:
                yield f"{below} was {saved[key]!r}, is now absent"
            elif key not in saved:
                yield f"{below} was absent, is now {now[key]!r}"
            else:
                yield from _differences(saved[key], now[key], below)
    elif canonical(saved) != canonical(now):
        yield f"{path} was {saved!r}, is now {now!r}"


# -- text keys, which must sign alike however an editor saved them (F10.2) -------------------------


def normalized(key: bytes) -> bytes:
    """Strip surrounding blanks and quotes from a text signing key. A binary key is unchanged."""
    text = _key_text(key)
    return text.encode() if text else key


def is_blank(key: bytes) -> bool:
    """Return whether the key is text with nothing but blanks or a pair of quotes."""
    return _key_text(key) == ""


def suspected_key_mistake(key: bytes) -> str | None:
    """Return why this may not be the intended key, or None. The reason never quotes the key."""
    if (text := _key_text(key)) is None:
        return "is not plain text"
    return next((why for pattern, why in _KEY_MISTAKES.items() if re.search(pattern, text)), None)


def _key_text(key: bytes) -> str | None:
    """Return the key as text without surrounding blanks or quotes, or None if it is binary."""
    wide = next((name for start, name in _ENCODINGS.items() if re.match(start, key)), None)
    try:
        # Stripping a final line break leaves half a character in big-endian text.
        text = codecs.getincrementaldecoder(wide)().decode(key) if wide else key.decode()
    except UnicodeError:
        return None
    text = _INVISIBLE.sub("", text)
    if not "".join(text.split()).isprintable():
        return None
    text = text.strip()
    if text[:1] + text[1:][-1:] in _QUOTES:
        text = text[1:-1]
    return "\n".join(filter(None, map(str.strip, text.splitlines())))


# -- encoding and decoding -------------------------------------------------------------------------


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


def schema_version_for(files: Iterable[FileEntry]) -> int:
    """Return the oldest schema version that can describe a snapshot with these files."""
    paths = [file.path for file in files]
    if any(map(names.is_row_segment, paths)):
        return SCHEMA_VERSION
    return 2 if any(map(names.is_append_only, paths)) else 1


def parse_body(data: Any) -> Body:
    """Validate the manifest fields that the engine supplies. Raises `BadInput` naming bad keys."""
    return read(Body, write(data), "the manifest's body")


def encode(manifest: Manifest, key: bytes | None = None) -> bytes:
    """Return the bytes of `manifest.json`, including its own digest or signature.

    Raises ValueError or TypeError for a value that JSON cannot represent.
    """
    return _encode(manifest, key and normalized(key))


def _encode(manifest: Manifest, key: bytes | None) -> bytes:
    """Return the bytes of `manifest.json`, signed with the key as given, without normalizing it."""
    body = round_trip(write(manifest))
    signed = {**body, "digest": _digest(canonical(body), key)}
    try:  # This gives the same bytes as the fallback below, ten times as fast.
        plain = json.dumps(signed, sort_keys=True, allow_nan=False).encode()
        return msgspec.json.format(plain, indent=1) + b"\n"
    except msgspec.DecodeError:  # a lone surrogate, as in a path that is not UTF-8
        return json.dumps(signed, indent=1, sort_keys=True, allow_nan=False).encode() + b"\n"


def encode_checked(manifest: Manifest, key: bytes | None = None) -> bytes:
    """Encode a manifest, and check that it can be decoded again.

    Raises ValueError if it cannot, because the snapshot could never be restored. If it is too long,
    the error is a `BadValue` that names the participant with the largest share.
    """
    data = encode(manifest, key)
    if len(data) > LIMIT_BYTES:
        shares = _bytes_by_participant(manifest)
        most = max(shares, key=shares.__getitem__, default=None)
        whose = f"most of it is {most}'s facts, topology and file names"
        raise BadValue(MANIFEST, f"{len(data)} bytes, and {whose}; {TOO_LONG}", most)
    decode(data, key)
    return data


def _bytes_by_participant(manifest: Manifest) -> Counter[str]:
    """Estimate how many bytes of the manifest each participant accounts for."""
    shares = Counter[str]()
    for section in (manifest.facts, manifest.topology):
        shares.update({name: len(canonical(value)) for name, value in section.items()})
    for entry in manifest.files:
        shares[entry.path.partition("/")[0]] += len(entry.path) + len(entry.sha256)
    return shares


def decode(data: bytes, key: bytes | None = None) -> Manifest:
    """Parse a manifest. Raises `BadManifest` for anything that `encode` did not write."""
    try:
        manifest = read(Manifest, strict_loads(_authenticated(data, key)), MANIFEST)
        is_exact = any(_encode(manifest, form) == data for form in _key_variants(key))
    except BadManifest:
        raise
    except (ValueError, TypeError, RecursionError) as error:
        raise BadManifest(str(error)) from error
    if not is_exact:
        raise BadManifest("its formatting is not exactly what quiesce writes")
    if manifest.fingerprint != fingerprint(manifest.topology):
        raise BadManifest("its fingerprint does not match its topology")
    if manifest.counts != file_counts(manifest.files):
        raise BadManifest("its counts do not match the files that it lists")
    return manifest


def _key_variants(key: bytes | None) -> Iterable[bytes | None]:
    """Return the signing key without and with its surrounding blanks and quotes.

    A signature made with either form is valid (F10.2).
    """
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
    """Verify a manifest's digest or signature, and return the bytes that it covers.

    Raises `BadManifest`. The check needs no JSON parsing, so if there is a signing `key`, a forged
    manifest never reaches the parser.
    """
    version, digest = _VERSION.search(data), _DIGEST.search(data)
    if version and not 1 <= int(version[1]) <= SCHEMA_VERSION:
        why = f"schema version {int(version[1])}; this program reads up to {SCHEMA_VERSION}"
        raise BadManifest(why, OTHER_RELEASE)
    if not (version and digest):
        raise BadManifest(
            "it has no schema version or no digest, so it is truncated or is not a quiesce manifest"
        )
    body = _without_spaces(data, digest)
    if not any(
        hmac.compare_digest(digest[1], _digest(body, k).encode()) for k in _key_variants(key)
    ):
        raise BadManifest(*_explain_digest_mismatch(digest[1], key))
    return body


def _without_spaces(data: bytes, digest: re.Match[bytes]) -> bytes:
    """Return the encoded manifest in canonical form, without its digest."""
    body = data[: digest.start()] + data[digest.end() :].removesuffix(b"\n")
    try:
        return msgspec.json.format(body, indent=-1)
    except (msgspec.MsgspecError, RecursionError):  # a lone surrogate, or invalid JSON
        return _LINE.sub(rb"\1", body)  # equivalent, but thirty times as slow


def file_counts(files: Iterable[FileEntry]) -> dict[str, int]:
    """Return the number of files and their total size, as `files` and `bytes`."""
    sizes = [entry.size_bytes for entry in files]
    return {"files": len(sizes), "bytes": sum(sizes)}


def _digest(body: bytes, key: bytes | None) -> str:
    """Return the SHA-256 of a canonical body, or its HMAC if there is a key."""
    if key is None:
        return "sha256:" + hashlib.sha256(body).hexdigest()
    return "hmac-sha256:" + hmac.new(key, body, hashlib.sha256).hexdigest()


def _explain_digest_mismatch(digest: bytes, key: bytes | None) -> tuple[str, str]:
    """Return why the digest does not match, and what the user should do."""
    if digest.startswith(b"hmac-") and key is None:
        return "it is signed, and no key is configured", GIVE_KEY
    if not digest.startswith(b"hmac-") and key is not None:
        return "it is not signed, and a key is configured", NOT_SIGNED
    if key is None:
        return "its digest does not match: changed after it was written", DAMAGED
    cause = f", which {why}" if (why := suspected_key_mistake(key)) else ""
    return (
        f"its signature does not match the key{cause}: it was signed with another key, or edited",
        f"{GIVE_KEY}. If the key is right, {DAMAGED}",
    )


# -- compatibility with this job -------------------------------------------------------------------


def check_compatible(
    manifest: Manifest, root: str, topology: Mapping[str, Any], formats: Mapping[str, int]
) -> None:
    """Raise `SnapshotRejected` if the root, a format version or the topology differs."""
    check_root(manifest, root)
    check_formats(manifest, formats, sorted(manifest.formats.keys() | formats.keys()))
    topology = _with_saved_restart_only(topology, manifest.topology)
    if manifest.fingerprint != fingerprint(topology):
        why = difference(manifest.topology, topology)
        raise SnapshotRejected(manifest.id, "topology", why, OTHER_TOPOLOGY)


def _with_saved_restart_only(now: Any, saved: Any) -> Any:
    """Return the job's server layout `now`, adjusted for comparing it with the `saved` one.

    A snapshot holds no state of a `restart_only` server, so the server may have any mode now. The
    result gives such servers their saved mode (R10).
    """
    if not (isinstance(now, Mapping) and isinstance(saved, Mapping)):
        return now
    if saved.get("mode") == "restart_only":
        return {**now, "mode": saved["mode"]}
    return {name: _with_saved_restart_only(facts, saved.get(name)) for name, facts in now.items()}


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
            raise SnapshotRejected(manifest.id, f"the part {name!r}", why, OTHER_RELEASE)


def _describe_version_mismatch(saved: int | None, now: int | None) -> str:
    if saved is None:
        return f"not in the snapshot; this program has it, with format version {now}"
    if now is None:
        return f"in the snapshot with format version {saved}; this program has no such part"
    return f"format version {saved} in the snapshot; this program reads version {now}"
