"""Observes one attempt of a trainer, in all of its processes, and kills it at a chosen point."""

import json
import os
import signal
import time
from pathlib import Path

from attrs import frozen

from quiesce import FolderStore

KILL_TURN = 4


@frozen
class Probe:
    """Logs the events of one attempt, and kills it at the chosen point.

    Attributes:
        folder: The run's folder, which has the tokenizer in `model`.
        quiesce: False if the trainer runs without quiesce.
        kill: The activity and the step at which the job is killed.
    """

    folder: Path
    log: Path
    quiesce: bool
    kill: tuple[str, int] | None
    process_group: int

    def tell(self, event, **facts):
        line = json.dumps({"event": event, "at": time.monotonic(), **facts}) + "\n"
        with self.log.open("ab", buffering=0) as log:
            log.write(line.encode())

    def begins(self):
        """Log that imports and Ray's startup are done. Nothing has been restored or loaded yet."""
        self.tell("begins")

    def turn(self, group, member, turn, tokens, **facts):
        """Log that the model has generated a turn with this many tokens."""
        self.tell("turn", turn=[group, member, turn], tokens=tokens, **facts)

    def move(self):
        """Log that an environment step was actually executed."""
        self.tell("move")

    def reached(self, doing, step, turn=KILL_TURN):
        if (doing, step) == self.kill and turn == KILL_TURN:
            self.tell("killed")
            os.killpg(self.process_group, signal.SIGKILL)

    def watch_saves(self):
        """Add the kill point "saving". Call this in the engine's process.

        It lies in the snapshot that follows the step's checkpoint, after the parts are written and
        before the manifest is.
        """
        seal = FolderStore.seal

        async def watched(store, draft, body):
            self.reached("saving", body["anchor"].step)
            await seal(store, draft, body)

        FolderStore.seal = watched
