"""The manifest is read strictly, and refuses everything that was not written by `encode`."""

from __future__ import annotations

import json
from typing import Any

import pytest
from attrs import evolve

from quiesce.fsm.ports.outcome import Anchor
from quiesce.fsm.ports.store import Fence, FileEntry
from quiesce.storage.format import manifest as manifest_module
from quiesce.storage.format.manifest import (
    _DIGEST,
    SCHEMA_VERSION,
    Manifest,
    _digest,
    _without_spaces,
    claims_to_be,
    decode,
    difference,
    encode,
    fingerprint,
    parse_body,
)
from quiesce.util.strict import BadInput
from tests.folders import body

MANIFEST = Manifest(
    schema_version=SCHEMA_VERSION,
    id="snapshot_000001-000002",
    fence=Fence("root", 1, 2),
    parent=None,
    created_at="2030-01-01T00:00:00+00:00",
    fingerprint=fingerprint({"n": 1}),
    topology={"n": 1},
    config={"lease_s": 60.0},
    anchor=Anchor(7, "weights"),
    formats={"tq": 1},
    facts={"tq": {"rows": 3, "none": None}},
    files=(FileEntry("tq/rows.jsonl", 3, "00"),),
    counts={"files": 1, "bytes": 3},
)


@pytest.mark.parametrize("key", [None, b"secret"], ids=["plain", "signed"])
@pytest.mark.parametrize(
    "manifest",
    [
        MANIFEST,
        evolve(MANIFEST, anchor=None, parent="snapshot_1"),
        evolve(
            MANIFEST, config={"a path that is no UTF-8": "caf\udce9", '\\": "': ['\\": "', {}, []]}
        ),
    ],
)
def test_a_manifest_round_trips(manifest: Manifest, key: bytes | None) -> None:
    assert decode(encode(manifest, key), key) == manifest


def test_any_flipped_bit_is_detected() -> None:
    data = encode(MANIFEST)
    for place in range(len(data)):
        for bit in range(8):
            flipped = data[:place] + bytes([data[place] ^ 1 << bit]) + data[place + 1 :]
            with pytest.raises(ValueError):  # noqa: PT011 - any refusal will do here
                decode(flipped)


def changed(find: bytes, put: bytes) -> bytes:
    data = encode(MANIFEST)
    assert find in data
    return data.replace(find, put, 1)


def forged(find: bytes, put: bytes) -> bytes:
    """Change the manifest and recompute its digest, which anyone can do if there is no key."""
    data = changed(find, put)
    digest = _DIGEST.search(data)
    assert digest
    return data.replace(digest[1], _digest(_without_spaces(data, digest), None).encode())


NO_MANIFEST = "no schema version or no digest"
BAD = {
    "not JSON": (b"{", NO_MANIFEST),
    "empty": (b"", NO_MANIFEST),
    "a list": (b"[]", NO_MANIFEST),
    "in one line": (json.dumps(json.loads(encode(MANIFEST))).encode(), NO_MANIFEST),
    "cut off": (encode(MANIFEST)[:-9], "digest does not match"),
    "not UTF-8": (changed(b"weights", b"\xff\xfe"), "digest does not match"),
    "NaN": (changed(b"60.0", b"NaN"), "digest does not match"),
    "Infinity": (forged(b"60.0", b"-Infinity"), "Infinity is not JSON"),
    "deep nesting": (forged(b"60.0", b"[" * 100_000), "nested too deeply"),
    "a key twice": (forged(b'\n "id"', b'\n "id": "a",\n "id"'), "the same key twice: id"),
    "a number too long": (forged(b'"n": 1', b'"n": ' + b"1" * 5_000), "digits"),
    "a number out of range": (forged(b"60.0", b"1e999"), "too large for a number"),
    "an older schema": (
        changed(b'"schema_version": 3', b'"schema_version": 0'),
        "schema version 0; this program reads up to 3",
    ),
    "a newer schema": (
        changed(b'"schema_version": 3', b'"schema_version": 4'),
        "schema version 4; this program reads up to 3",
    ),
    "a schema that is no number": (
        forged(b'"schema_version": 3', b'"schema_version": true'),
        NO_MANIFEST,
    ),
    "an unknown key": (forged(b'\n "id"', b'\n "hello": 1,\n "id"'), "unknown key 'hello'"),
    "another value": (changed(b"weights", b"others"), "changed after it was written"),
    "other spaces": (encode(MANIFEST) + b"\n", "formatting"),
}


@pytest.mark.parametrize("name", BAD)
def test_bad_manifests_are_refused(name: str) -> None:
    data, why = BAD[name]
    with pytest.raises(ValueError, match=why):
        decode(data)


def test_a_signature_needs_the_right_key() -> None:
    with pytest.raises(ValueError, match="signed with another key"):
        decode(encode(MANIFEST, b"a"), b"b")
    with pytest.raises(ValueError, match="signed, and no key is configured"):
        decode(encode(MANIFEST, b"a"))
    with pytest.raises(ValueError, match="not signed, and a key is configured"):
        decode(encode(MANIFEST), b"a")


def test_with_a_key_only_signed_bytes_are_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a holder of the key could exploit a bug in the parser (F3.2)."""
    parsed = list[bytes]()

    def parse(data: bytes) -> Any:
        parsed.append(data)
        return json.loads(data)

    monkeypatch.setattr(manifest_module, "strict_loads", parse)
    for data in (*(data for data, _ in BAD.values()), encode(MANIFEST), encode(MANIFEST, b"b")):
        with pytest.raises(ValueError):  # noqa: PT011 - any refusal will do here
            decode(data, b"a")
    assert parsed == []
    assert decode(encode(MANIFEST, b"a"), b"a") == MANIFEST
    assert len(parsed) == 1


def test_claims_to_be_matches_only_the_manifests_own_id_and_root() -> None:
    for key in (None, b"a"):
        data = encode(MANIFEST, key)
        assert claims_to_be(data, MANIFEST.id, "root")
        assert not claims_to_be(data, "snapshot_000001-000003", "root")
        assert not claims_to_be(data, MANIFEST.id, "roo")
    assert not claims_to_be(b"", MANIFEST.id, "root")


def test_nan_is_not_written() -> None:
    with pytest.raises(ValueError, match="JSON compliant"):
        encode(evolve(MANIFEST, config={"lease_s": float("nan")}))


def test_the_body_is_strict_and_names_every_bad_key() -> None:
    assert parse_body(body(7)).anchor == Anchor(7, "weights")
    assert parse_body(body(None)).anchor is None
    with pytest.raises(BadInput) as caught:
        parse_body(body(formats={"tq": "1"}, extra=1))
    assert "extra" in str(caught.value)
    assert "expected int, got '1'" in str(caught.value)


def test_fingerprint_does_not_depend_on_order() -> None:
    assert fingerprint({"a": 1, "b": [1, 2]}) == fingerprint({"b": (1, 2), "a": 1})
    assert fingerprint({"a": 1}) != fingerprint({"a": "1"})


def test_difference_is_a_sentence() -> None:
    saved = {"gym": {"agents": 2, "tools": "a"}, "old": 1, "same": [1]}
    now = {"gym": {"agents": 3, "tools": "a"}, "new": 1, "same": (1,)}
    assert difference(saved, now) == (
        "gym.agents was 2, is now 3; new was absent, is now 1; old was 1, is now absent"
    )
    assert difference(saved, saved) == ""


def test_many_differences_are_counted() -> None:
    told = difference({str(i): 0 for i in range(9)}, {str(i): 1 for i in range(9)})
    assert told.endswith("; and 4 more")
