"""Keeps the position of every checkpoint, so that a job can go back to any of them (R19).

A snapshot holds the rollouts too, so only a few are retained. A position is small enough to stay.
"""

from __future__ import annotations

import contextlib
import hmac
import zlib
from collections.abc import Sequence
from pathlib import Path

import msgspec

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.store import Store
from quiesce.jobs.lifecycle.checkpoint_state import CheckpointState, StateCopy
from quiesce.jobs.playing.controllers import JobController
from quiesce.participants.controller.state import Records
from quiesce.storage.disk import durable
from quiesce.storage.disk.line_file import write_atomically
from quiesce.storage.folder.key import normalized
from quiesce.storage.folder.store import FolderStore, root_key_of
from quiesce.storage.format import jsontext

log = logger("quiesce.job")

FOLDER = "positions"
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
    """One file for each checkpoint in a job's folder."""

    def __init__(self, root: Path, store: Store, states: Sequence[CheckpointState]) -> None:
        self._folder = root / FOLDER
        key = root_key_of(store) if isinstance(store, FolderStore) else None
        self._key = normalized(key or b"")
        self._states = states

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
            data = await to_daemon(self._path(step).read_bytes)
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
        await to_daemon(self._remove_after, step)

    def _write(self, step: int, records: Records, copies: dict[str, StateCopy]) -> None:
        controller = jsontext.canonical({name: list(lines) for name, lines in records.items()})
        body = zlib.compress(msgspec.msgpack.encode(Position(step, controller, copies)), 1)
        if not durable.exists(self._folder):
            durable.make_directory(self._folder, durable.inherited_mode(self._folder.parent))
        write_atomically(self._path(step), [self._signature(body), body])

    def _remove_after(self, step: int) -> None:
        for path in self._folder.glob("step_*"):
            with contextlib.suppress(OSError, ValueError):
                if int(path.name.removeprefix("step_")) > step:
                    path.unlink()

    def _path(self, step: int) -> Path:
        return self._folder / f"step_{step}"

    def _signature(self, body: bytes) -> bytes:
        return hmac.digest(self._key, b"position\0" + body, "sha256")
