"""Helpers that alter a snapshot and then recompute its sizes, digests and counts."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from quiesce.servers.hold.part import trusted_json_line
from quiesce.storage.format.manifest import _digest
from quiesce.storage.format.names import MANIFEST
from quiesce.util.jsontext import canonical

Place = tuple[str, int, tuple[str | int, ...]]  # file, line, keys


def places(content: dict[str, bytes]) -> Iterator[Place]:
    """Yield the location of every value in every file."""
    for file, data in content.items():
        for line, value in enumerate(_values(file, data)):
            yield from ((file, line, keys) for keys in _below(value))


def _below(value: Any) -> Iterator[tuple[str | int, ...]]:
    yield ()
    if isinstance(value, dict | list):
        for key, child in value.items() if isinstance(value, dict) else enumerate(value):
            yield from ((key, *keys) for keys in _below(child))


def _values(file: str, data: bytes) -> list[Any]:
    return list(map(json.loads, data.splitlines() if file.endswith(".jsonl") else [data]))


def put(snapshot: Path, place: Place, value: Any) -> None:
    """Replace the value at `place`."""
    file, line, keys = place

    def edit(values: list[Any]) -> None:
        holder: Any = values
        for key in (line, *keys)[:-1]:
            holder = holder[key]
        holder[(line, *keys)[-1]] = value

    rewrite(snapshot, file, edit)


def rewrite(snapshot: Path, file: str, edit: Callable[[list[Any]], object]) -> None:
    """Edit the records of a file, then recompute the sizes, digests and counts."""
    values = _values(file, (snapshot / file).read_bytes())
    edit(values)
    if file == MANIFEST:
        _sign(snapshot, values[0])
        return
    (snapshot / file).write_bytes(
        b"".join(map(trusted_json_line, values))
    )  # Keep the exact encoding, because an index refers to positions in the file (F8).
    manifest = json.loads((snapshot / MANIFEST).read_bytes())
    for entry in manifest["files"]:
        data = (snapshot / entry["path"]).read_bytes()
        entry |= {"size_bytes": len(data), "sha256": hashlib.sha256(data).hexdigest()}
    manifest["counts"]["bytes"] = sum(entry["size_bytes"] for entry in manifest["files"])
    _sign(snapshot, manifest)


def _sign(snapshot: Path, manifest: Any) -> None:
    if isinstance(manifest, dict):
        manifest.pop("digest", None)
        manifest = {**manifest, "digest": _digest(canonical(manifest), None)}
    (snapshot / MANIFEST).write_text(json.dumps(manifest, indent=1, sort_keys=True) + "\n")
