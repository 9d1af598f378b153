"""Uses real engines to put a root into each state that the pages on failures describe."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

from quiesce import Anchor, Config, Engine, Fault, FolderStore, MemoryParticipant
from quiesce.monitoring.status import STATUS
from tests.docs.snippets import play
from tests.folders import folders
from tests.fresh import REPOSITORY

Night = Callable[[Path], contextlib.AbstractContextManager[None]]
ENVIRONMENT = {
    "PATH": f"{Path(sys.prefix) / 'bin'}:/usr/bin:/bin",
    "QUIESCE_KEY": "of the pages",
    "ROOT": "run7",
}


def sections(page: Path) -> dict[str, str]:
    """Return the text under each heading, padded so that it keeps its line numbers."""
    text = page.read_text(encoding="utf-8")
    found = re.finditer(r"^##? ([^\n]*).*?(?=^## |\Z)", text, re.MULTILINE | re.DOTALL)
    return {each[1]: "\n" * text.count("\n", 0, each.start()) + each[0] for each in found}


def play_during(night: Night, page: Path, folder: Path) -> None:
    """Run a page's commands against a root in the state that `night` sets up."""
    with mock.patch.dict(os.environ, ENVIRONMENT), night(folder / ENVIRONMENT["ROOT"]):
        play(page, folder, environment=ENVIRONMENT)


@contextlib.contextmanager
def quiet(root: Path) -> Iterator[None]:
    """Set up the root of a job that saved three snapshots and ended."""
    asyncio.run(_saves(root, [None, None, None]))
    yield


@contextlib.contextmanager
def aborting(root: Path) -> Iterator[None]:
    """Set up the root of a job whose last two saves failed."""
    asyncio.run(_saves(root, [None, None, Fault.refuse("tool_running"), Fault.fail()]))
    yield


@contextlib.contextmanager
def damaged(root: Path) -> Iterator[None]:
    """Set up a root whose newest snapshot has one flipped bit."""
    with quiet(root):
        part = next((root / folders(root, "snapshot")[-1] / "sandboxes").iterdir())
        data = bytearray(part.read_bytes())
        data[-3] ^= 1
        part.write_bytes(data)
        yield


@contextlib.contextmanager
def hanging(root: Path) -> Iterator[None]:
    """Run a trainer that is stuck in a save because a participant does not respond."""
    with quiet(root):
        trainer = subprocess.Popen([sys.executable, "-m", __name__, str(root)], cwd=REPOSITORY)
        try:
            while (now := json.loads((root / STATUS).read_text())["now"]) is None or not (
                now["step"] == "drain" and now["since_s"] > 0.5
            ):
                assert trainer.poll() is None
                time.sleep(0.05)
            yield
        finally:
            trainer.kill()
            trainer.wait()


async def _saves(root: Path, faults: list[Fault | None]) -> None:
    """Run one save for each entry of `faults`, injecting that fault unless it is None."""
    sandboxes = MemoryParticipant("sandboxes")
    step = 0
    engine = Engine(Config(), FolderStore(root), [sandboxes], anchor=lambda: Anchor(step, "w"))
    await engine.restore(if_none="start")
    for step, fault in enumerate(faults, start=1):
        sandboxes.work(f"turn {step}")
        sandboxes.fault("drain", fault)
        await engine.save()
    await engine.close()


async def _hangs(root: Path) -> None:
    sandboxes = MemoryParticipant("sandboxes")
    engine = Engine(Config(), FolderStore(root), [sandboxes])
    await engine.restore()
    sandboxes.fault("drain", Fault.hang())
    await engine.save()


if __name__ == "__main__":
    asyncio.run(_hangs(Path(sys.argv[1])))
