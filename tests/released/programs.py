"""Programs as users write them, killed and started again."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from attrs import asdict, evolve, frozen

from quiesce.demo.processes import free_ports
from tests.docs.snippets import prints_as_said
from tests.released import GONE, unpack

JOB = "job.json"
LIMIT_S = 600.0  # This limit only catches hangs.


@frozen
class Job:
    """A user's program, with its runs before and after it was archived.

    files: The program's files.
    before: Its earlier runs, each a command and the number of snapshots after which it was killed.
        None means that it ran to its end.
    command: The command of the next run.
    prints: The expected output of the next run, in which `...` matches anything.
    ports: The ports that appear in its files.
    """

    files: Sequence[str]
    before: Sequence[tuple[Sequence[str], int | None]]
    command: Sequence[str]
    prints: str = ""
    environment: Mapping[str, str] = {}
    ports: Sequence[int] = ()

    @classmethod
    def load(cls, folder: Path) -> Job:
        return cls(**json.loads((folder / JOB).read_text()))

    def run(self, folder: Path, command: Sequence[str], saves: int | None = None) -> str:
        """Run the command and return its output. With `saves`, kill it after that many saves."""
        killed_at = None if saves is None else saved(folder) + saves
        with subprocess.Popen(
            [sys.executable, *(one.format(folder=folder) for one in command)],
            cwd=folder,
            env={**os.environ, "PYTHONPATH": "", **self.environment},
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                while killed_at is not None and process.poll() is None:
                    if saved(folder) >= killed_at:
                        os.killpg(process.pid, signal.SIGKILL)
                    time.sleep(0.01)
                said, _ = process.communicate(timeout=LIMIT_S)
            finally:
                with contextlib.suppress(ProcessLookupError):  # Kill its child processes too.
                    os.killpg(process.pid, signal.SIGKILL)
        assert killed_at is not None or process.returncode == 0, said
        return said

    def take_upgrade_steps(self, folder: Path) -> None:
        """Edit the unpacked program as the changelog tells its user to."""
        for name in self.files:
            text = (folder / name).read_text()
            (folder / name).write_text(text.replace("NemoGymActor", "GymCoordinator"))

    def on_free_ports(self, folder: Path) -> None:
        free_ones = free_ports(len(self.ports)) if self.ports else []
        for port, free in zip(self.ports, free_ones, strict=True):
            for name in self.files:
                text = (folder / name).read_text()
                (folder / name).write_text(text.replace(str(port), str(free)))


def saved(folder: Path) -> int:
    """Return the number of successful saves in all roots under `folder`."""
    # Unlike rglob, os.walk skips a snapshot that is deleted during the walk.
    roots = (Path(top) for top, _, names in os.walk(folder) if "attempts.jsonl" in names)
    return sum((root / "attempts.jsonl").read_text().count('"saved"') for root in roots)


def play(job: Job, program: Path, folder: Path) -> None:
    """Copy `program` to `folder`, play its earlier runs there, and record the next run's output."""
    for name in job.files:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(program / name, folder / name)
    for command, saves in job.before:
        job.run(folder, command, saves)
    with_next = folder.with_name("next")
    shutil.copytree(folder, with_next, ignore=shutil.ignore_patterns(*GONE))
    known = {one.name.removesuffix(".json") for one in folder.rglob("snapshot_*")}
    prints = re.sub(
        r"snapshot_\d+-\d+",
        lambda found: found[0] if found[0] in known else "snapshot_...",
        job.run(with_next, job.command),
    )
    (folder / JOB).write_text(json.dumps(asdict(evolve(job, prints=prints)), indent=1))


def go_on(archive: Path, folder: Path) -> None:
    """Resume an archived program, and check that its output matches the recorded output."""
    unpack(archive, folder)
    job = Job.load(folder)
    job.take_upgrade_steps(folder)
    job.on_free_ports(folder)
    printed = job.run(folder, job.command)
    assert prints_as_said(printed, job.prints), f"{printed}\nand not\n{job.prints}"
