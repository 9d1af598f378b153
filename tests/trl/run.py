"""One run of the example: its folder, and each attempt of its trainer."""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
from pathlib import Path
from typing import Any

from tests.trl import probe

ATTEMPT_TIMEOUT_S = 1200.0
Events = list[dict[str, Any]]


class ExampleRun:
    """One run of the example. It logs to `<folder>/log.txt`, and keeps events in `attempts`."""

    def __init__(self, folder: Path, model: Path) -> None:
        self.folder = folder
        self.attempts: list[Events] = []
        folder.mkdir()
        (folder / "model").symlink_to(model)

    def attempt(self, **options: Any) -> Events:
        """Run a trainer until it ends or is killed. It is forked, because importing trl is slow."""
        orders = probe.Orders(**options)
        log = self.folder / f"attempt_{len(self.attempts)}.jsonl"
        process = multiprocessing.get_context("fork").Process(target=self._main, args=(orders, log))
        process.start()
        process.join(ATTEMPT_TIMEOUT_S)
        expected = -signal.SIGKILL if orders.kill else 0
        if process.exitcode != expected:
            process.kill()
            raise AssertionError(f"exit {process.exitcode}, not {expected}:\n{self._tail()}")
        self.attempts.append([json.loads(line) for line in log.read_text("utf-8").splitlines()])
        return self.attempts[-1]

    def _main(self, orders: probe.Orders, log: Path) -> None:
        with (self.folder / "log.txt").open("ab") as output:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
        probe.run_trainer(orders, self.folder, log)

    def _tail(self, lines: int = 40) -> str:
        text = (self.folder / "log.txt").read_text(encoding="utf-8", errors="replace")
        return "\n".join(text.splitlines()[-lines:])
