"""A fleet in which each Gym server runs in its own process."""

from __future__ import annotations

import asyncio
import json
import secrets
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
from attrs import asdict

from benchmarks.fleet import AT_ONCE, Size, kind_of, run_request
from benchmarks.served import TURN, Job
from quiesce.demo.processes import ProcessGroup, free_ports
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import GymServer

UP_S = 120.0  # long enough for all servers to start on a busy machine


class Processes:
    """Drives rollouts on servers that are already running."""

    def __init__(self, job: Job, group: ProcessGroup) -> None:
        self.job, self.size, self._group = job, Size(**job.size), group
        self.names = [f"p{n}_g0" for n in range(self.size.rollouts)]
        servers = [GymServer(kind_of(name), name, job.url(name)) for name in job.ports]
        self.actors = [GymCoordinator(servers, job.token, run_token=job.token)]
        self._http = httpx.AsyncClient(timeout=None)
        self._runs: list[asyncio.Task[Any]] = []

    @property
    def servers(self) -> dict[str, int]:
        """The process id of each server, by name."""
        return {name: self._group.processes[name].pid for name in self.job.ports}

    async def start(self) -> None:
        """Start all rollouts, and wait until each has taken its turns and waits for the model."""
        await self.actors[0].until_up(UP_S)
        for begin in range(0, len(self.names), AT_ONCE):
            some = self.names[begin : begin + AT_ONCE]
            for name in some:
                agent = f"agent{len(self._runs) % self.size.agents}"
                run = self.actors[0].run_rollout(agent, run_request(name))
                self._runs.append(asyncio.create_task(run))
            await self._turn(some, allow=False)

    async def take_a_turn(self, rollouts: Sequence[str]) -> None:
        await self._turn(rollouts, allow=True)

    async def _turn(self, rollouts: Sequence[str], *, allow: bool) -> None:
        body = {"rollouts": rollouts, "allow": allow}
        await self._http.post(self.job.url("policy") + TURN, json=body)

    async def stop(self) -> None:
        """Cancel the rollouts and close the clients. The servers end with their process group."""
        for run in self._runs:
            run.cancel()
        await asyncio.gather(*self._runs, return_exceptions=True)
        await self._http.aclose()
        await self.actors[0].close()


@contextmanager
def processes(folder: Path, size: Size) -> Iterator[Processes]:
    """Start the servers, and kill them after the block.

    `folder` must be a fresh folder. Snapshots go to `folder/root`.
    """
    names = [*(f"agent{n}" for n in range(size.agents)), "policy", "tools"]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    job = Job(str(folder / "root"), secrets.token_hex(16), asdict(size), ports)
    (folder / "root").mkdir()
    spec_file = folder / "job.json"
    spec_file.write_text(json.dumps(asdict(job)), encoding="utf-8")
    group = ProcessGroup(folder / "logs")
    try:
        forkserver = group.start_forkserver("benchmarks.served", (), env={}, python=sys.executable)
        for name in names:
            group.fork(name, forkserver, name, str(spec_file), env={})
        yield Processes(job, group)
    finally:
        group.kill()
