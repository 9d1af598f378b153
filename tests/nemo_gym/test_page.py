"""Follows docs/parts/nemo-gym.md as a new user would, with a real `gym env start`."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("nemo_gym")

from quiesce.demo.processes import MARK, marked_pids
from tests import sampling
from tests.docs.snippets import play
from tests.docs.walkthrough import ACTIVATED, on_free_ports

START, RESTORE = "bash start.sh", "python trainer.py"
READY = "servers ready! Polling every 60s"
# NeMo Gym starts Ray with twenty processes. None of these servers uses Ray, and it times out on a
# busy machine.
NO_RAY = "import ray; ray.is_initialized = lambda: True"
# Starting the Gym takes most of the test's time.
RESTARTS = [False, True] if sampling.name() == sampling.ALL else [False]


class SecondTerminal:
    """The terminal in which the reader leaves NeMo Gym running."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.shell: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        site, screen = self.folder / "site", self.folder / "screen.log"
        site.mkdir(exist_ok=True)
        (site / "sitecustomize.py").write_text(NO_RAY)
        own = {MARK: str(self.folder), "PYTHONUNBUFFERED": "1", "PYTHONPATH": str(site)}
        environment = os.environ | ACTIVATED | own
        with screen.open("wb") as output:
            self.shell = subprocess.Popen(
                START.split(), cwd=self.folder, env=environment, stdout=output, stderr=output
            )
        while READY not in (printed := screen.read_text(errors="replace")):
            assert self.shell.poll() is None, printed
            time.sleep(0.1)

    def kill(self) -> None:
        while pids := marked_pids(str(self.folder)):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        if self.shell is not None:
            self.shell.wait()


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[SecondTerminal]:
    second = SecondTerminal(tmp_path)
    yield second
    second.kill()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("restart", RESTARTS)
def test_the_nemo_gym_page_works_as_documented(
    tmp_path: Path, terminal: SecondTerminal, restart: bool
) -> None:
    """With `restart`, NeMo Gym is killed with the trainer and its servers restart on new ports."""

    def runs_elsewhere(line: str) -> bool:
        if line == START or (restart and line == RESTORE):
            terminal.kill()
            terminal.start()
        return line.startswith((START, "pip install"))

    page = on_free_ports("parts/nemo-gym.md", tmp_path, 8200, 8201, 11000)
    play(page, tmp_path, environment=ACTIVATED, skip=runs_elsewhere)
