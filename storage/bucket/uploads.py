"""Decides which bytes a save uploads, and packs them into few objects (F9.2).

In the bucket, a file is a series of large pieces followed by less than `LARGE_BYTES` in small ones.
Every 16th save merges the small pieces of the last 16 saves, every 256th those of the last 256,
and so on. So a byte is uploaded only a few times, and a restore reads only a few packs.
"""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, takewhile
from pathlib import Path
from typing import NamedTuple

from quiesce.fsm.ports.store import FileEntry
from quiesce.storage.bucket.layout import (
    Extent,
    Layout,
    data_name,
    encode_layout,
    layout_name,
    short_id,
)
from quiesce.storage.bucket.requests import Bucket
from quiesce.storage.bucket.tails import LARGE_BYTES, Tail, TailReader
from quiesce.storage.disk import durable
from quiesce.storage.disk.tree import run_parallel
from quiesce.storage.folder.draft import FolderDraft
from quiesce.storage.format import names

MERGE_EVERY = 16
PACK_BYTES = 4 << 20
SLACK_BYTES = 1 << 18  # A pack with no more unused bytes than this is not worth replacing.


class Piece(NamedTuple):
    """An extent that save number `save` uploaded, and the version of the file that it completes."""

    extent: Extent
    completes: FileEntry
    save: int

    @property
    def is_large(self) -> bool:
        return self.extent.size_bytes >= LARGE_BYTES


Pieces = tuple[Piece, ...]


class Uploaded:
    """What one start of the trainer has uploaded.

    Attributes:
        objects: The size of each object that is known to exist.
        pieces: The last uploaded version of each file, by path.
        saves: How many saves were uploaded completely.
    """

    def __init__(self, root: Path) -> None:
        self.reader = TailReader(root)
        self.objects: dict[str, int] = {}
        self.pieces: dict[str, Pieces] = {}
        self.saves = 0

    def reusable(self, files: Iterable[FileEntry]) -> dict[FileEntry, Pieces]:
        """Return one file for each digest, with its first pieces that need not be sent again."""
        same = {pieces[-1].completes.sha256: pieces for pieces in self.pieces.values() if pieces}
        found = {
            file: same.get(digest) or self._shorter_version(file)
            for digest, file in {file.sha256: file for file in files}.items()
        }
        used = Counter[str]()
        for piece in chain(*found.values()):
            used[piece.extent.name] += piece.extent.size_bytes
        retained = {
            name
            for name, used_bytes in used.items()
            if 0 < self.objects.get(name, 0) <= used_bytes + max(used_bytes, SLACK_BYTES)
        }
        save, window = self.saves + 1, 1
        while save % (window * MERGE_EVERY) == 0:
            window *= MERGE_EVERY

        def stays(piece: Piece) -> bool:
            is_merged = save - window < piece.save < save and not piece.is_large
            return piece.extent.name in retained and not is_merged

        for file, pieces in found.items():
            found[file] = tuple(takewhile(stays, pieces))
            large = tuple(piece for piece in found[file] if piece.is_large)
            if _tail_after(large, file).size_bytes >= LARGE_BYTES:
                found[file] = large
        return found

    def _shorter_version(self, file: FileEntry) -> Pieces:
        pieces = self.pieces.get(file.path, ()) if names.is_append_only(file.path) else ()
        return pieces if _tail_after(pieces, file).size_bytes > 0 else ()


def _tail_after(pieces: Pieces, file: FileEntry) -> Tail:
    return Tail(file, pieces[-1].completes if pieces else None)


class Upload:
    """The upload of one sealed draft.

    Attributes:
        tails: What the bucket lacks, by the name that it gets as an object of its own.
    """

    def __init__(self, bucket: Bucket, uploaded: Uploaded, draft: FolderDraft) -> None:
        self._bucket = bucket
        self._uploaded = uploaded
        self._draft = draft
        self._save = uploaded.saves + 1
        self._reused = uploaded.reusable(draft.files)
        self._complete: dict[str, Pieces] = {}  # by digest
        self._objects: dict[str, int] = {}
        self.layout_name = layout_name(draft.fence, draft.files)
        self.tails: dict[str, Tail] = {}
        for file, pieces in self._reused.items():
            tail = _tail_after(pieces, file)
            if not tail.size_bytes:
                self._complete[file.sha256] = pieces
            elif (name := self._own_name(tail)) in uploaded.objects:
                self._note(name, [tail])
            else:
                self.tails[name] = tail

    def run(self) -> Layout:
        """Upload what the bucket lacks, and then the layout. Raises OSError."""
        objects = self._packed(map(self._checked, self.tails.values()))
        run_parallel([partial(self._put, name, tails) for name, tails in objects.items()])
        layout = {sha: [piece.extent for piece in of] for sha, of in self._complete.items()}
        data = encode_layout(layout)
        self._draft.raise_if_failed()
        self._bucket.upload(self.layout_name, len(data), iter([data]))
        self._objects[self.layout_name] = len(data)
        durable.crash_point("uploaded")
        return layout

    def end(self) -> None:
        """Let later saves reuse what has arrived, even if this one has failed.

        An upload that ends later is not counted, because a sweep may delete its object.
        """
        uploaded = self._uploaded
        uploaded.pieces = {
            file.path: self._complete.get(file.sha256, uploaded.pieces.get(file.path, ()))
            for file in self._draft.files
        }
        uploaded.objects |= self._objects
        uploaded.reader.retain(uploaded.pieces)
        if self.layout_name in self._objects:
            uploaded.saves = self._save

    def _own_name(self, tail: Tail) -> str:
        name = tail.file.sha256
        if tail.base:
            name = f"{short_id([tail.base.sha256, name])}.tail"
        return data_name(self._draft.fence, name)

    def _checked(self, tail: Tail) -> Tail:
        """Return the tail, or the entire file if a participant has rewritten it."""
        if tail.base and self._uploaded.reader.continues_base(self._draft.name, tail):
            return tail
        return Tail(tail.file)

    def _packed(self, tails: Iterable[Tail]) -> dict[str, list[Tail]]:
        """Divide tails among new objects, and return those by name."""
        objects: dict[str, list[Tail]] = {}
        room_bytes = 0
        for tail in tails:
            if tail.size_bytes >= LARGE_BYTES:
                objects[self._own_name(tail)] = [tail]
                continue
            if tail.size_bytes > room_bytes:
                pack = data_name(self._draft.fence, f"{secrets.token_hex(8)}.pack")
                room_bytes = PACK_BYTES
            objects.setdefault(pack, []).append(tail)
            room_bytes -= tail.size_bytes
        return objects

    def _put(self, name: str, tails: Sequence[Tail]) -> None:
        try:
            self._bucket.upload(name, sum(tail.size_bytes for tail in tails), self._content(tails))
        except BaseException as error:
            # This also stops the other uploads.
            self._draft.fail(f"uploading {tails[0].file.path} ended with {error!r}")
            raise
        self._note(name, tails)

    def _content(self, tails: Sequence[Tail]) -> Iterator[bytes]:
        for tail in tails:
            for chunk in self._uploaded.reader.chunks(self._draft.name, tail):
                self._draft.raise_if_failed()
                yield chunk

    def _note(self, name: str, tails: Sequence[Tail]) -> None:
        """Record that the object `name` exists, and consists of these tails."""
        offset = 0
        for tail in tails:
            earlier = self._reused[tail.file] if tail.base else ()
            piece = Piece(Extent(name, offset, tail.size_bytes), tail.file, self._save)
            self._complete[tail.file.sha256] = (*earlier, piece)
            offset += tail.size_bytes
        self._objects[name] = offset
