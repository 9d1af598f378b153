"""Keeps the position of every checkpoint, so that a job can go back to any of them.

A snapshot holds the rollouts too, so only a few are retained. A position is small enough to stay.
"""

from __future__ import annotations

import contextlib
import hmac
import re
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from quiesce.fsm.ports.store import Store
from quiesce.jobs.lifecycle.checkpoint_state import CheckpointState, StateCopy
from quiesce.jobs.playing.controllers import JobController
from quiesce.participants.controller.state import Records
from quiesce.storage.disk import durable
from quiesce.storage.disk.line_file import write_atomically
from quiesce.storage.folder.store import FolderStore, root_key_of
from quiesce.storage.format.manifest import normalized
from quiesce.util import jsontext
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger

if TYPE_CHECKING:
    from quiesce.storage.bucket.requests import Bucket

log = logger("quiesce.job")

FOLDER = "positions"
_NAME = re.compile(r"step_(\d+)")
_SIGNATURE_BYTES = 32


class Position(msgspec.Struct, frozen=True):
    """A job at a checkpoint, without its rollouts.

    Attributes:
        controller: The records of `JobController.position`, as JSON.
        participants: The state of each one that belongs to the checkpoint, by name.
    """

    step: int
    controller: bytes
    participants: dict[str, StateCopy]
    format: int = 1


class Positions:
    """One file for each checkpoint, in a job's bucket if it has one, or else in its folder."""

    def __init__(self, root: Path, store: Store, states: Sequence[CheckpointState]) -> None:
        self._folder = root / FOLDER
        key = root_key_of(store) if isinstance(store, FolderStore) else None
        self._key = normalized(key or b"")
        self._states = states
        self._bucket: Bucket | None = getattr(store, "_bucket", None)

    async def write(self, step: int, rl: JobController) -> None:
        """Store a position. A failure only warns, because no restart after a crash needs it."""
        copies = {state.name: state.copy_of(step) for state in self._states}
        try:
            await to_daemon(self._write, step, await rl.position(), copies)
        except OSError as error:
            log.warning("The job may not be able to go back to step %d later (%s).", step, error)

    async def read(self, step: int) -> Position | None:
        """Return a position, unless it is missing, damaged, or of another key or participant."""
        try:
            data = await to_daemon(self._read, f"step_{step}")
        except OSError:
            return None
        body = data[_SIGNATURE_BYTES:]
        if not hmac.compare_digest(data[:_SIGNATURE_BYTES], self._signature(body)):
            return None
        position = msgspec.msgpack.decode(zlib.decompress(body), type=Position)
        formats = {name: copy.format_version for name, copy in position.participants.items()}
        fits = all(formats.get(state.name) == state.format_version for state in self._states)
        return position if fits and position.step == step else None

    def go_back_to(self, position: Position, rl: JobController) -> None:
        """Have the next restore load a position in place of the snapshot's state."""
        rl.going_back_to = jsontext.loads(position.controller)
        for state in self._states:
            state.going_back_to = position.participants[state.name]

    async def remove_after(self, step: int) -> None:
        """Remove the positions of the training that the job has left."""
        with contextlib.suppress(OSError):  # The next checkpoints replace them.
            await to_daemon(self._remove_after, step)

    def _read(self, name: str) -> bytes:
        if self._bucket is None:
            return (self._folder / name).read_bytes()
        if (found := self._bucket.names(FOLDER).get(name)) is None:
            raise FileNotFoundError(name)
        return b"".join(self._bucket.download(f"{FOLDER}/{name}", found.size_bytes))

    def _write(self, step: int, records: Records, copies: dict[str, StateCopy]) -> None:
        controller = jsontext.canonical({name: list(lines) for name, lines in records.items()})
        body = zlib.compress(msgspec.msgpack.encode(Position(step, controller, copies)), 1)
        data = self._signature(body) + body
        if self._bucket is not None:
            self._bucket.upload(f"{FOLDER}/step_{step}", len(data), iter([data]))
            return
        if not durable.exists(self._folder):
            durable.make_directory(self._folder, durable.inherited_mode(self._folder.parent))
        write_atomically(self._folder / f"step_{step}", [data])

    def _remove_after(self, step: int) -> None:
        names = self._bucket.names(FOLDER) if self._bucket else durable.names_in(self._folder)
        later = [name for name in names if (at := _NAME.fullmatch(name)) and int(at[1]) > step]
        if self._bucket is not None:
            self._bucket.delete(f"{FOLDER}/{name}" for name in later)
            return
        for name in later:
            durable.remove_file(self._folder / name)

    def _signature(self, body: bytes) -> bytes:
        return hmac.digest(self._key, b"position\0" + body, "sha256")
