"""A drill that kills one server of a running job, and counts what that costs.

The job plays, saves, plays on, loses a server at a labelled place, saves again and finishes.
A new trainer then restores the last snapshot, and finishes once more.
"""

from __future__ import annotations

import contextlib
import io
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from attrs import frozen

from quiesce import cli
from quiesce.demo.processes import free_ports
from quiesce.storage.folder.maintenance import read_catalog
from tests.assembled.frozenlake_env import gym_servers
from tests.assembled.spec import write_atomically
from tests.kills.forkserver import ForkingGroup
from tests.kills.lost import audit, processes
from tests.kills.lost.processes import FIRST, GROUP, LOOK_EVERY_S, TURNS, Folder
from tests.kills.places import Places

ForkServer = subprocess.Popen[bytes]

SERVICES = {"agent": "agent", "resource": "tools", "policy": "policy", "program": "agent"}
PLAYING, IN_A_SAVE = "playing", ("precopy", "prepare", "drain", "commit", "resume")
# For kills outside a save: each place, and the service that triggers the kill when it gets there.
PLACES = {
    "generating": None,  # Every rollout is waiting for the model.
    "completions.answered": "policy",
    "add.asked": "tools",
    "add.answered": "tools",
    "run.answered": "agent",
}
SAVED_AT, LOST_AT = 2, 4  # These are turn numbers.
STUCK_S = 120.0
# The fork server preloads these, because importing them in each server would double a drill's work.
IMPORTED = (
    "anyio._backends._asyncio",
    "httpcore",
    "quiesce.servers.http.header_limits",
    "uvicorn.lifespan.on",
)


@frozen
class Loss:
    """The loss of one server at a labelled place.

    `kind` is a key of SERVICES. With `replica`, the server stays dead and another one takes over.
    Otherwise a new server is started at its address.
    """

    kind: str
    place: str
    replica: bool

    @property
    def phase(self) -> str:
        return PLAYING if self.place in PLACES else self.place.partition(".")[0]

    @property
    def way(self) -> str:
        return "replica" if self.replica else "replaced"

    def __str__(self) -> str:
        return f"{self.kind}-{self.way}-{self.place}"


LOSSES = [
    Loss(kind, place, replica)
    for kind in SERVICES
    for place in (*PLACES, *(f"{it}.{when}" for it in IN_A_SAVE for when in ("asked", "answered")))
    for replica in (False, True)
    if (kind, PLACES.get(place)) != ("program", "tools")
]


@frozen
class Cost:
    """The cost of a loss.

    `turns` and `tool_calls` count the calls beyond those of an undisturbed job. `left_out` counts
    the rollouts that start over when the later snapshot is restored.
    """

    turns: int = 0
    tool_calls: int = 0
    start_overs: int = 0
    left_out: int = 0
    problems: tuple[str, ...] = ()


@contextlib.contextmanager
def forkserver(logs: Path, module: str = processes.__name__) -> Iterator[ForkServer]:
    """Start a fork server that any number of drills can share."""
    group = ForkingGroup(logs)
    try:
        yield group.start_forkserver(module, IMPORTED, env={}, python=sys.executable)
    finally:
        group.kill()


class PacedJob:
    """The processes of a job whose rollouts take a turn only when the drill allows it."""

    def __init__(self, path: Path, **settings: object) -> None:
        (path / "job.json").write_text(json.dumps(settings), encoding="utf-8")
        self.folder, self.processes = Folder.read(path), ForkingGroup(path / "logs")

    def start(self, *names: str) -> None:
        raise NotImplementedError

    def begin(self, *, servers_first: bool = False) -> None:
        """Play, save, and play on until every rollout waits for the model."""
        job = self.folder
        job.allow(SAVED_AT)
        self.start("model", *job.servers)
        if servers_first:
            self.until(lambda: len(job.noted("listening")) > len(job.servers), "the servers")
        self.start("trainer")
        self.all_ask_for(SAVED_AT)
        self.save()
        job.allow(LOST_AT - job.allowed)
        self.all_ask_for(LOST_AT)

    def finish(self) -> Cost:
        job = self.folder
        job.allow(2 * TURNS)
        self.until(job.ended.exists, "the end")
        problems = [*audit.results(job), *audit.run_numbers(job)]
        turns, tool_calls = audit.redone(job, "generation"), audit.redone(job, "effect")
        start_overs = audit.start_overs(job)
        problems += [f"after the restore, {problem}" for problem in self._restore()]
        left_out = audit.start_overs(job) - start_overs
        return Cost(turns, tool_calls, start_overs, left_out, tuple(problems))

    def _restore(self) -> Iterator[str]:
        """Restore onto new servers, so that nothing comes from their memory. Yield each problem."""
        job, newest = self.folder, read_catalog(self.folder.root).newest
        self.processes.kill()
        if said := _verify(job.root):
            yield said
        job.ended.unlink()
        self.start("model", *job.servers, "trainer")
        self.until(job.ended.exists, "the end after the restore")
        if json.loads(job.ended.read_text())["from"] != newest:
            yield f"the job did not go on from {newest}"
        yield from audit.results(job)

    def save(self, deadline_s: str = "") -> None:
        """Have the trainer try until it has published a snapshot that began after this call."""
        self.until(lambda: not self.folder.save.exists(), "the snapshot before")
        write_atomically(self.folder.save, deadline_s)
        self.until(lambda: not self.folder.save.exists(), "a snapshot")

    def all_ask_for(self, turn: int) -> None:
        def all_do() -> bool:
            asked = self.folder.noted("generation")
            return len({one["rollout"] for one in asked if one["turn"] == turn}) >= FIRST * GROUP

        self.until(all_do, f"turn {turn}")

    def until(self, reached: Callable[[], bool], what: str) -> None:
        stuck_at_s = time.monotonic() + STUCK_S
        while not reached():
            for name in self.processes.exited():
                assert reached(), f"{name} ended before {what}:\n{self.processes.tail(name)}"
            assert time.monotonic() < stuck_at_s, f"the job is stuck before {what}"
            time.sleep(2 * LOOK_EVERY_S)


class Drill(PacedJob):
    def __init__(self, loss: Loss, path: Path, forks: ForkServer) -> None:
        servers = gym_servers("2x2x2" if loss.replica else "1x1x1")
        if loss.kind == "program":
            servers = {name: kind for name, kind in servers.items() if kind != "resource"}
        names = ["model", "sink", *servers]
        ports = dict(zip(names, free_ports(len(names)), strict=True))
        super().__init__(path, ports=ports, engine={"keep_latest": 1, "drain": "calls"})
        self._loss, self._forks = loss, forks
        self._victim = self._first_of(SERVICES[loss.kind])

    def run(self) -> Cost:
        """Run the drill. Raise AssertionError if a process fails or the job is stuck."""
        try:
            if self._loss.kind == "program":
                self.folder.programs.touch()
            self.begin()
            self._lose()
            return self.finish()
        finally:
            self.processes.kill()

    def _lose(self) -> None:
        """Kill the server, and wait for a snapshot from after the loss.

        After a kill during a save, the next attempt follows at once, concurrently with the
        recovery. After any other kill, the rollouts first play on.
        """
        job, loss = self.folder, self._loss
        if witness := PLACES.get(loss.place, SERVICES[loss.kind]):
            places = Places(job.path, self._first_of(witness))
            places.wait_for(loss.place, whom=self.processes.processes[self._victim].pid)
            if loss.phase == PLAYING:
                job.allow(TURNS - LOST_AT if loss.place == "run.answered" else 1)
            else:
                job.save.touch()
            self.until(lambda: self._victim in self.processes.exited(), loss.place)
            assert places.reached, f"{self._victim} has ended by itself"
        self.processes.kill_one(self._victim)
        if not loss.replica:
            self.start(self._victim)
        if loss.phase == PLAYING:
            job.allow(1)
            self.all_ask_for(job.allowed if job.allowed < TURNS else TURNS - 1)
        elif loss.phase == "resume":  # That snapshot was taken before the loss.
            self.until(lambda: not job.save.exists(), "the end of the save")
            job.allow(1)
        if loss.phase in (PLAYING, "resume"):
            job.save.touch()
        self.until(lambda: not job.save.exists(), "a snapshot after the loss")

    def _first_of(self, service: str) -> str:
        return f"{service}/0" if self._loss.replica else service

    def start(self, *names: str) -> None:
        for name in names:
            self.processes.fork(name, self._forks, name, str(self.folder.path), env={})


def _verify(root: Path) -> str:
    """Return the output of `quiesce verify` if it fails, or else an empty string."""
    with contextlib.redirect_stdout(io.StringIO()) as said, contextlib.redirect_stderr(said):
        code = cli.main(["verify", str(root)])
    return said.getvalue() if code else ""
