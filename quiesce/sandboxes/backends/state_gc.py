"""Tells a sandbox which of its external states no snapshot needs any more.

Other processes prune snapshots, even while no server runs. So each state gets a note, which is a
small file on this host, and a sweep compares the notes with the states that snapshots still name.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Collection, Iterable
from itertools import chain
from pathlib import Path
from uuid import uuid4

from quiesce.models.apis.requests import digest
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.saved.programs import EXTERNAL
from quiesce.sandboxes.backends.port import Sandbox, State
from quiesce.sandboxes.backends.scratch import LockedFolder, Scratch
from quiesce.storage.format import names
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger

log = logger("quiesce.sandbox")

_PARTS = "gym/*/**", "data_plane"  # A job's states are named by its log, and not by its servers.


class StateCollector:
    """Deletes saved sandbox states that are stored outside snapshots, once nothing needs them.

    Args:
        service: The name that this server shares with its replicas.
        in_use: Returns the states that this process may still put into a snapshot.
        row_log: The job's log, whose save points name states too.
    """

    def __init__(
        self,
        sandbox: Sandbox,
        root: Path,
        service: str,
        scratch: Path | None,
        in_use: Callable[[], Iterable[State]],
        *,
        row_log: LogSink | None,
    ) -> None:
        self._sandbox = sandbox
        self._root = root
        self._in_use = in_use
        self._row_log = row_log
        self._scratch = Scratch(scratch, f"states-{digest([str(root), service])[:12]}")
        self._claim: LockedFolder | None = None
        self._made_here = set[str]()  # no snapshot written elsewhere can name these states
        self._task: asyncio.Task[None] | None = None

    def note(self, state: State, *, made_here: bool = True) -> None:
        """Write a tracking file for a sandbox state that is stored outside snapshots.

        That lets the state be found and deleted once nothing needs it.
        """
        if state.external:
            name = digest(state.value)
            (self._folder() / name).write_text(json.dumps(state.value), encoding="utf-8")
            self._made_here.update([name] if made_here else [])

    def _folder(self) -> Path:
        """Return this process's folder of files that track sandbox states, creating it once."""
        self._claim = self._claim or self._scratch.claim(uuid4().hex)
        return self._claim.path

    def sweep_soon(self, in_log: Collection[str] = ()) -> None:
        """Start deleting unused sandbox states in the background, unless that is running.

        `in_log` has the digests of the states that a job's log refers to.
        """
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._sweep(in_log))

    async def aclose(self) -> None:
        """Wait for a running cleanup, and leave the remaining sandbox states to the next server."""
        if self._task is not None:
            await self._task
        if self._claim is not None:
            self._claim.release()

    async def _sweep(self, in_log: Collection[str]) -> None:
        """Have the sandbox delete the states that no snapshot or run needs. Log failures."""
        try:
            if not self._scratch.path.exists():
                return
            folder = self._folder()
            noted = (await to_daemon(self._collect_notes, folder)).difference(in_log)
            # Check `in_use` before and after reading the snapshots, because a state can move from
            # this process into a snapshot, and back.
            noted -= {digest(state.value) for state in self._in_use()}
            named, all_read = await to_daemon(self._states_in_snapshots)
            noted -= named | {digest(state.value) for state in self._in_use()}
            unused = sorted(noted if all_read else noted & self._made_here)
            if states := await to_daemon(_read_notes, [folder / name for name in unused]):
                if self._row_log is not None:  # A power cut must not bring their save points back.
                    await self._row_log.sync()
                await self._sandbox.forget(states)
            for name in unused:
                (folder / name).unlink()
            self._made_here.difference_update(unused)
        except Exception as error:  # noqa: BLE001  the sandbox is user code
            log.warning(
                "Could not delete old sandbox states (%r). Retrying at the next save.", error
            )

    def _collect_notes(self, folder: Path) -> set[str]:
        """Move dead servers' tracking files into `folder`, and return all file names there.

        Each tracking file names a saved sandbox state that must eventually be deleted.
        """
        for claim in self._scratch.abandoned():
            for note in claim.path.iterdir():
                note.replace(folder / note.name)
            claim.remove()
        return {note.name for note in folder.iterdir()}

    def _states_in_snapshots(self) -> tuple[set[str], bool]:
        """Return the digests of the states that snapshots name, and whether all could be read.

        A snapshot in a bucket may not have its files on this host.
        """
        named, all_read = set[str](), True
        listed = self._folders()
        for folder in listed:
            all_read = all_read and (names.is_draft(folder.name) or any(folder.glob("*/")))
            for file in chain(*(folder.glob(f"{part}/{EXTERNAL}.jsonl") for part in _PARTS)):
                named |= {
                    digest(json.loads(line)["state"]) for line in file.read_bytes().splitlines()
                }
        # Read again if the folders changed, since a snapshot published meanwhile was missed.
        return (named, all_read) if self._folders() == listed else self._states_in_snapshots()

    def _folders(self) -> list[Path]:
        """Return the snapshot folders in the root, including unpublished ones."""
        return sorted(path for path in self._root.iterdir() if names.is_folder(path.name))


def _read_notes(notes: Iterable[Path]) -> list[State]:
    """Return the saved sandbox states that these tracking files name.

    Empty files are skipped. A server leaves one if it dies while writing.
    """
    return [State(json.loads(text)) for note in notes if (text := note.read_bytes())]
