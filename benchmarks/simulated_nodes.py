"""A real trainer that saves simulated nodes, each with an agent, a policy server and a tool.

The engine, coordinator, controller, data plane and store are a job's own, and run in real time.
Relays and servers are replaced by their responses, which arrive after a calculated delay. The lines
of their turns are appended to the real row log.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import pickle
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Self
from unittest.mock import patch

import httpx
import msgspec

from benchmarks.measure import timed
from quiesce import FolderStore, Saved
from quiesce.fsm.tables import hold
from quiesce.jobs.launching.launcher import Launcher
from quiesce.jobs.launching.servers import ServerSpec, placeholder_url, server_at
from quiesce.jobs.lifecycle.runtime import BACKEND, Runtime, config_of
from quiesce.jobs.playing.controllers import (
    ControllerSettings,
    JobController,
    ResultSink,
    TaskSource,
)
from quiesce.participants.controller.loader import ListLoader
from quiesce.participants.data_plane.log_lines import JOURNAL, LineEncoder, json_line
from quiesce.participants.data_plane.log_participant import LogPart
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.packed import GENERATED, PROMPT
from quiesce.participants.data_plane.plane import CAPTURE
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.client.fan_out import BRANCHES, FanOut, Responses, Wave
from quiesce.participants.gym.client.job_coordinator import CoordinatorSettings, JobCoordinator
from quiesce.participants.gym.protocol import recovery, wire
from quiesce.participants.gym.protocol.log_keys import journal_key, session_key
from quiesce.storage.parts.shared_log import id_of

LATENCY_S = 0.001
RAY_CALL_S = 0.001
FSYNC_S = 0.01
ROLLOUTS_PER_NODE = 100
GROUP_SIZE = 10
KINDS: tuple[wire.Kind, ...] = ("agent", "policy", "resource")
SHORT_TURN = {PROMPT: [1] * 8, GENERATED: [2] * 8}  # A save reads no row.


def _branch_s(nodes: int) -> float:
    """Return how long a relay takes to respond for so many nodes."""
    calls_s = 2 * LATENCY_S + (1 + min(nodes - 1, BRANCHES)) * RAY_CALL_S
    return calls_s + (_branch_s(math.ceil((nodes - 1) / BRANCHES)) if nodes > 1 else 0.0)


class Nodes(Launcher):
    """Simulates the responses of a job's relays and servers."""

    def __init__(self, count: int) -> None:
        self.specs = [ServerSpec(kind, f"{kind}/{n}", b"") for kind in KINDS for n in range(count)]
        self._kinds = {spec.name: spec.kind for spec in self.specs}
        settings = CoordinatorSettings(
            servers=[GymServer(it.kind, it.name, placeholder_url(it.name)) for it in self.specs],
            token="simulated",
            transport=httpx.MockTransport(self._respond_directly),
            fan_out=FanOut(lambda server: server.partition("/")[2], self._forward),
        )
        self.gym = JobCoordinator(settings)

    @contextlib.asynccontextmanager
    async def connected(self, _: object) -> AsyncIterator[Self]:
        try:
            yield self
        finally:
            await self.gym.close()

    async def start(self) -> None:
        pass

    async def _forward(self, _relay: str, wave: Wave) -> Responses:
        """Respond when the first relay of the wave would."""
        pickle.dumps(wave)
        await asyncio.sleep(_branch_s(len(wave.bodies)))
        report = _report()
        return {server: (200, report) for _, bodies in wave.bodies for server in bodies}

    def _respond_directly(self, request: httpx.Request) -> httpx.Response:
        if request.url.path == recovery.LINKS:
            return httpx.Response(200, json={"unreachable": []})
        if request.method == "POST":
            return httpx.Response(200, content=_report())
        name = server_at(request.url)
        facts = wire.Capabilities(
            1, self._kinds[name], name, "export", "per_session", 1, hold.OPEN, "1", 0
        )
        return httpx.Response(200, content=msgspec.json.encode(facts))


def _report() -> bytes:
    return msgspec.json.encode(wire.Report(hold.OPEN, instance="1").to_wire())


def _take_turns(plane: LogDataPlane, journals: dict[str, list[str]], turn: int) -> None:
    """Append a turn's lines for each rollout. `journals` has the id of its journal's last line."""
    for name, bases in journals.items():
        row, _ = LineEncoder().encode(CAPTURE, f"{name}/call-{turn}", SHORT_TURN, {})
        journal = json_line(JOURNAL, journal_key(name, 0), b"%d" % turn, bases)
        session = json_line(JOURNAL, session_key(name, 0, "resource"), b"%d" % turn)
        plane.writer.append([row, journal, session])
        journals[name] = [id_of(journal)]


async def simulate(root: Path, count: int, repeats: int) -> list[tuple[float, float]]:
    """Return the seconds of each save after the first, and the CPU time of a ledger line."""
    nodes = Nodes(count)
    plane = LogDataPlane(root)
    token = BACKEND.set(lambda *_: (nodes, LogPart(plane)))
    runtime = Runtime(FolderStore(root), nodes.specs, config_of(None))
    BACKEND.reset(token)
    results = []
    with patch.object(os, "fsync", lambda _: time.sleep(FSYNC_S)):
        async with runtime:
            source = TaskSource(ListLoader([{}] * (count * ROLLOUTS_PER_NODE // GROUP_SIZE)))
            rl = JobController(
                plane,
                runtime.barrier,
                nodes.gym,
                source=source,
                sink=ResultSink(),
                settings=ControllerSettings(group_size=GROUP_SIZE),
            )
            assert rl.log is not None
            engine = await runtime.open(rl)
            engine.listen(rl.log.note_outcome)
            while await rl.draw():
                pass
            journals: dict[str, list[str]] = {name: [] for name in rl.ledger.unsent()}
            async with rl.mutation("dispatch") as permit:
                for name in journals:
                    rl.ledger.dispatch(permit, name)
            for turn in range(1, repeats + 2):
                _take_turns(plane, journals, turn)
                await plane.catch_up()  # A job does that whenever a rollout ends.
                with timed() as saving:
                    saved = await engine.save()
                if not isinstance(saved, Saved) or saved.left_out:
                    raise RuntimeError(f"A simulated save did not save every rollout: {saved}")
                with timed() as logging:
                    await rl.log.flush()
                results.append((saving.took_s, logging.cpu_s))
    return results[1:]
