"""Measures what a turn costs each process of a job on Ray, and so which one saturates first."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

import quiesce
from benchmarks.child import Child, ProcessTree, arguments, child, take_commands
from benchmarks.measure import cpu_s_of, temporary_folder, timed
from benchmarks.model import NEVER, Model
from benchmarks.tables import Table
from benchmarks.workload import SHELLS, Shape, agent, check_rows, checksum_of
from quiesce.demo import local_ray
from quiesce.jobs.cluster import rows
from quiesce.participants.data_plane.log_lines import JOURNAL, head_of
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.plane import CAPTURE
from quiesce.storage.parts.shared_log import LogPosition, id_of, line_of, lines_after
from quiesce.util import open_files

RELAYS = 2
IDLE_S = 5.0
NODE_TURNS_PER_S = 10  # A node's 100 rollouts each take a turn in 10 s.
WAIT_MS = 60  # how long a node may collect lines while its previous batch is in flight
COPIES = 50  # of a group's lines, for the appender
READING = "trainer, to read the log"
# The beginning of each process's name.
ON_TRAINERS_NODE = {"trainer": "trainer", "appender": "ray::Appender"}
ON_EACH_NODE = {"relay": "ray::Relay", "agent": "agent/", "policy": "policy/", "tool": "shell/"}
PROCESSES = ON_TRAINERS_NODE | ON_EACH_NODE


async def saturation(nodes: int, shape: Shape) -> Table:
    """Return the turns a second that fill each kind of process, with the lowest first."""
    model = Model(shape)
    model.hold_from(NEVER)
    with temporary_folder() as folder:
        async with (
            model.served(),
            child(__name__, folder, model=model.url, group_size=shape.group_size) as trainer,
        ):
            one_group = Shape(shape.group_size, shape.turns, waiting_groups=0)
            await trainer.call("play", one_group.tasks())
            await trainer.call("remember_lines")
            costs_s = await _cpu_s_per_turn(trainer, shape)
            setup, at_scale_s = await trainer.call("send_copies", nodes)
    setup |= {"nodes": nodes, "rollouts": shape.rollouts, "turns": shape.turns, "wait_ms": WAIT_MS}
    table = Table("saturation", setup)
    for name, turn_s in (costs_s | at_scale_s).items():
        count = nodes if name in ON_EACH_NODE else 1
        table.rows.append((name, count, 1000 * turn_s, count / turn_s))
    table.rows.sort(key=lambda row: row[-1])
    return table


async def _cpu_s_per_turn(trainer: Child, shape: Shape) -> dict[str, float]:
    """Play one step, and subtract what the processes of an idle job use in that time."""
    at_start = _clocks_s(trainer)
    await asyncio.sleep(IDLE_S)
    before = _clocks_s(trainer)
    await trainer.call("play", shape.tasks())
    after = _clocks_s(trainer)
    check_rows(await trainer.call("checksums"), shape.members())
    scale = (after["wall"] - before["wall"]) / (before["wall"] - at_start["wall"])
    turns = len(shape.members()) * shape.turns
    return {
        name: (after[name] - before[name] - scale * (before[name] - at_start[name])) / turns
        for name in PROCESSES
    }


def _clocks_s(trainer: ProcessTree) -> dict[str, float]:
    """Return the CPU time of each kind of process so far, and the time of day as "wall"."""
    own, *others = trainer.pids()
    clocks = dict.fromkeys(PROCESSES, 0.0) | {"trainer": cpu_s_of(own), "wall": time.monotonic()}
    for pid in others:
        with suppress(OSError):
            title = Path(f"/proc/{pid}/comm").read_text()
            for name, prefix in PROCESSES.items():
                if title.startswith(prefix):
                    clocks[name] += cpu_s_of(pid)
    return clocks


def _copies(contents: Sequence[bytes]) -> Iterator[bytes]:
    """Yield these lines for many rollouts that take their turns at the same time."""
    new_ids: dict[tuple[int, str], str] = {}
    for content in contents:
        line_id = id_of(line_of(content))
        for copy in range(COPIES):
            head = head_of(content)
            head.summary.key = f"{copy}{head.summary.key}"
            head.bases = [new_ids[copy, base] for base in head.bases]
            line = line_of(msgspec.json.encode(head) + content[content.index(b"\t") :])
            new_ids[copy, line_id] = id_of(line)
            yield line


@contextlib.contextmanager
def _connections(address: rows.AppenderAddress, count: int) -> Iterator[list[socket.socket]]:
    """Yield the connections of so many relays. Plain sockets are fast enough to keep it busy."""
    with contextlib.ExitStack() as stack:
        target = address.host, address.port
        sockets = [stack.enter_context(socket.create_connection(target)) for _ in range(count)]
        _exchange(sockets, [rows.frame((str(relay), address.secret)) for relay in range(count)])
        yield sockets


def _exchange(sockets: Sequence[socket.socket], messages: Sequence[bytes]) -> None:
    for connection, message in zip(sockets, messages, strict=False):
        connection.sendall(message)
    written = rows.frame(None)
    for connection in sockets[: len(messages)]:
        if connection.recv(len(written), socket.MSG_WAITALL) != written:
            raise RuntimeError("The appender has refused a batch.")


class _Trainer:
    """The commands of the measured process."""

    def __init__(self, job: quiesce.Job, folder: Path) -> None:
        self._job = job
        self._folder = folder

    async def play(self, tasks: list[Any]) -> None:
        self._groups = await self._job.play(self._job.step + 1, tasks)

    async def checksums(self) -> list[str]:
        return [
            checksum_of(it.trajectories, it.row["reward"]) for group in self._groups for it in group
        ]

    async def remember_lines(self) -> None:
        writer = self._job._runtime.plane.writer
        lines = lines_after(writer.folder, LogPosition(writer.name), None)
        self._contents = [it for _, it in lines if head_of(it).partition in (CAPTURE, JOURNAL)]

    async def send_copies(self, nodes: int) -> tuple[dict[str, float], dict[str, float]]:
        """Have so many relays send those lines to another appender, while this process reads them.

        Returns:
            The sizes of a turn and of a batch, and the CPU time that each turn has taken.
        """
        import ray

        turns = sum(head_of(content).partition == CAPTURE for content in self._contents)
        lines_per_turn = len(self._contents) / turns
        batch = max(1, int(lines_per_turn * NODE_TURNS_PER_S * WAIT_MS / 1000))
        messages = list(map(rows.frame, itertools.batched(_copies(self._contents), batch)))
        plane = LogDataPlane(self._folder)
        actor_class: Any = ray.remote(rows.Appender)
        appender = actor_class.remote(plane.writer, "127.0.0.1")
        await appender.admit.remote(list(map(str, range(nodes))))
        open_files.raise_limit()
        processes = ProcessTree(os.getpid())
        reading_s = 0.0
        with _connections(await appender.address.remote(), nodes) as sockets:
            before_s = _clocks_s(processes)["appender"]
            for some in itertools.batched(messages, nodes):
                _exchange(sockets, some)
                with timed() as stretch:
                    await plane.catch_up()
                reading_s += stretch.cpu_s
            appender_s = _clocks_s(processes)["appender"] - before_s
        count = COPIES * turns
        if len(plane.index.rows[CAPTURE]) != count:
            raise RuntimeError(f"The log has {len(plane.index.rows[CAPTURE])} of {count} turns.")
        kb = sum(map(len, self._contents)) / turns / 1000
        costs_s = {"appender": appender_s / count, READING: reading_s / count}
        return {"lines": lines_per_turn, "kb": kb, "batch": batch}, costs_s


async def main(*, folder: Path, model: str, group_size: int) -> None:
    os.environ.update(local_ray.environment())
    (folder / "ray").mkdir()
    local_ray.start(folder / "ray")
    async with quiesce.Job(
        folder / "root",
        agent=agent,
        model=model,
        tools={"shell": quiesce.Tool(SHELLS, codec=SHELLS, replicas=RELAYS)},
        group_size=group_size,
        workers=RELAYS,
        cluster=quiesce.RayCluster(nodes=RELAYS),
    ) as job:
        await take_commands(_Trainer(job, folder))


if __name__ == "__main__":
    asyncio.run(main(**arguments()))
