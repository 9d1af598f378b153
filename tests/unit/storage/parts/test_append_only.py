"""A snapshot holds only the beginning of an append-only file, which may still grow (F8)."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

import pytest

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import FileEntry
from quiesce.storage.disk import durable
from quiesce.storage.folder.reader import verify_snapshot
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.format import names
from quiesce.storage.parts.part import PartFolder, verified_chunks

BODY: dict[str, Any] = {"topology": {}, "config": {}, "anchor": None, "formats": {}, "facts": {}}
NAME = "000001.log"
ENTRY = FileEntry(f"data_plane/{NAME}", 6, hashlib.sha256(b"first\n").hexdigest())


@pytest.mark.parametrize("path", ["notes/train.log", "data_plane/checkpoint/000003.log"])
def test_a_log_file_of_user_code_is_checked_in_full(path: str) -> None:
    assert names.covered_bytes(FileEntry(path, 6, ENTRY.sha256), 9) == 9


@pytest.mark.parametrize("has_links", [True, False])
async def test_a_snapshot_ignores_what_is_appended_but_not_what_is_cut_off(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_links: bool
) -> None:
    if not has_links:
        monkeypatch.setattr(durable, "link", lambda *_: False)
    root = tmp_path / "root"
    store = FolderStore(root)
    await store.open()
    draft = await store.begin(await store.fence())
    with (tmp_path / NAME).open("w+b", buffering=0) as log:
        log.write(b"first\nsecond\n")
        with PartFolder(root, draft.name, "data_plane") as part:
            if (copy := part.link_or_copy(NAME, log.fileno(), ENTRY)) is not None:
                durable.close(copy)
        draft.note(part.files)
        await store.seal(draft, BODY)
        await store.publish(draft)
        log.write(b"third")
    await store.close()
    manifest = verify_snapshot(root / draft.id)
    assert (manifest.schema_version, manifest.files) == (2, (ENTRY,))
    assert b"".join(verified_chunks(root, draft.id, ENTRY)) == b"first\n"
    (root / draft.id / ENTRY.path).write_bytes(b"first")
    with pytest.raises(SnapshotRejected):
        verify_snapshot(root / draft.id)
