"""Observes one life of a trainer, in all of its processes, and ends it at the ordered place."""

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
    """folder: the run's, with the tokenizer in `model`. quiesce: False for the trainer alone.
    kill: what the job is doing when it dies, and in which step."""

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
        """Imports and the start of Ray are over; nothing has been restored or loaded yet."""
        self.tell("begins")

    def turn(self, group, member, turn, tokens):
        """The model has generated this many tokens."""
        self.tell("turn", turn=[group, member, turn], tokens=tokens)

    def move(self):
        """An environment's step has really run."""
        self.tell("move")

    def reached(self, doing, step, turn=KILL_TURN):
        if (doing, step) == self.kill and turn == KILL_TURN:
            self.tell("killed")
            os.killpg(self.process_group, signal.SIGKILL)

    def watch_saves(self):
        """In the engine's process: "saving" is the snapshot that follows the step's checkpoint,
        with its parts written and no manifest yet."""
        seal = FolderStore.seal

        async def watched(store, draft, body):
            self.reached("saving", body["anchor"].step)
            await seal(store, draft, body)

        FolderStore.seal = watched
