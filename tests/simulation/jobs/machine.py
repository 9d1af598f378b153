"""A simulated machine that runs unmodified programs, and the launcher that starts servers on it."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import copy
import importlib
import signal
import sys
from collections import defaultdict
from pathlib import Path
from unittest import mock

import httpx

from quiesce.gym import GymServer
from quiesce.jobs.launching.launcher import START_TIMEOUT_S, Launcher
from quiesce.jobs.launching.servers import (
    TRAINER,
    ServerContext,
    redirected,
    sink_factory_of,
)
from quiesce.jobs.lifecycle.runtime import BACKEND
from quiesce.jobs.playing.experiment import Experiment
from quiesce.participants.data_plane.log_participant import LogPart
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.gym.client.connections import ConnectionPool
from quiesce.participants.gym.client.job_coordinator import CoordinatorSettings, JobCoordinator
from quiesce.replay import step_marks
from tests.harness.network import Host, url_of
from tests.harness.processes import OWN, Process, ProcessLoop
from tests.simulation.cases import Case
from tests.simulation.cluster import TOKEN, Wire
from tests.simulation.jobs.outages import Outage, SecondProbes, caller_of
from tests.simulation.jobs.provider import Completion, Provider
from tests.simulation.jobs.service import Service
from tests.simulation.story import Story
from tests.simulation.trainer import until_death

USER_CODE = "tests.simulation.jobs.user_code"
SERVER_RESTART_S = 0.5


class Killed(BaseException):
    """The process of the program has received SIGKILL."""


class Machine:
    """The trainer's machine, and the services outside it, which survive its crashes.

    Attributes:
        trainer: The process of the program that runs now, or that ran last.
        servers: The names of the servers that this program has started.
        carriers: For each rollout, the processes that have sent or forwarded its model calls.
    """

    def __init__(
        self,
        loop: ProcessLoop,
        folder: Path,
        case: Case,
        story: Story,
        wire: Wire,
        *,
        provider: Provider,
    ):
        self.loop = loop
        self.folder = folder
        self.case = case
        self.story = story
        self.wire = wire
        self.provider = provider
        self.outages: list[Outage] = []
        self.carriers: dict[str | None, list[Process]] = defaultdict(list)
        self.outside = Process("outside")
        self.trainer = Process(TRAINER, "dead")
        self.servers: list[str] = []
        self._imports = []
        self._second_probes = SecondProbes()
        for name in ("model", "judge", "backup"):
            wire.hosts[name] = Host(self.outside, self.provider.app)
        user = self.import_user_code()
        self.service = Service(story, user.respond)
        tool = self.service.app if case.setup.has_service else user.app
        wire.hosts["shell"] = Host(self.outside, tool)

    def import_user_code(self):
        """Import the user's module as a new process would."""
        sys.modules.pop(USER_CODE, None)
        self._imports.append(importlib.import_module(USER_CODE))
        return self._imports[-1]

    def commands(self) -> list[dict]:
        """Return each command that the tool has run, in any process."""
        return [request for module in self._imports for request in module.executed]

    def received(self) -> list[Completion]:
        """Return the replies that the agent has read, in any process."""
        ids = {reply_id for module in self._imports for reply_id in module.received}
        return [reply for name, reply in self.provider.completions.items() if name in ids]

    def start(self, work) -> asyncio.Task:
        """Start a coroutine outside the processes that can be killed."""
        return self.loop.create_task(work, context=self.outside.context())

    def wait_for(self, work):
        return self.loop.run_until_complete(self.start(work))

    def execute(self, program):
        """Call a program's main function, with this machine's event loop, network and launcher."""
        context = contextvars.copy_context()
        context.run(BACKEND.set, self._backend)
        with (
            mock.patch.object(asyncio, "run", self._run),
            mock.patch.object(step_marks, "time", self._now_s),
            # Its replays would start real processes, and no simulated agent changes.
            mock.patch.object(Experiment, "difference_in", mock.AsyncMock(return_value="")),
            mock.patch.object(ConnectionPool, "handle_async_request", self.send),
            mock.patch.object(httpx.AsyncHTTPTransport, "handle_async_request", self.send),
        ):
            return context.run(program)

    def _now_s(self) -> float:
        return self.loop._now_s

    async def send(self, request: httpx.Request) -> httpx.Response:
        caller = caller_of(await request.aread())
        if request.url.path.endswith("/completions"):
            self.carriers[caller].append(OWN.get())
        # Like a real socket, the network knows nothing of the rollout that uses it.
        delivery = self._deliver(request)
        try:
            async with asyncio.timeout(request.extensions.get("timeout", {}).get("read")):
                response = await asyncio.create_task(delivery, context=contextvars.Context())
        except TimeoutError:
            raise httpx.ReadTimeout("timed out", request=request) from None
        unread = httpx.ByteStream(response.content)
        return httpx.Response(response.status_code, headers=response.headers, stream=unread)

    async def _deliver(self, request: httpx.Request) -> httpx.Response:
        request = self._second_probes.without_caller(request)
        try:
            response = await self._respond(request)
        except httpx.ConnectError:
            self._second_probes.observe(request, is_success=False)
            raise
        self._second_probes.observe(request, is_success=response.is_success)
        return response

    async def _respond(self, request: httpx.Request) -> httpx.Response:
        for outage in reversed(self.outages):
            if outage.refuses(request):
                await asyncio.sleep(self.loop.latency_s())
                caller = caller_of(request.content) or "a probe"
                self.story.tell(f"the {outage.server} refuses {caller}: {outage.error}")
                self.story.counts["requests refused"] += 1
                return outage.refuse(request)
        return await self.wire.handle_async_request(request)

    def _backend(self, store, specs, cluster):
        plane = LogDataPlane(store.root, segment_bytes=8192)
        return SimulatedLauncher(self, store, store.root, specs), LogPart(plane)

    def _run(self, main):
        """Stand in for `asyncio.run`, in a new process. Raises `Killed` if that is killed."""

        async def outcome():
            try:
                return await main, None
            except (Exception, SystemExit) as error:  # noqa: BLE001  It is raised again below.
                return None, error

        async def until_exit():
            ended = await until_death(self.trainer, outcome())
            self.trainer.kill()
            return ended or (None, Killed())

        self.trainer = Process(TRAINER)
        result, error = self.wait_for(until_exit())
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if error is not None:
            raise error
        return result


class SimulatedLauncher(Launcher):
    """Restarts a server that dies, and ends all with the trainer, as the supervisor does."""

    def __init__(self, machine: Machine, store, root: Path, specs) -> None:
        self.root = root
        self._machine = machine
        self._store = store
        self._specs = specs
        self._supervisor = Process("supervisor")

    @contextlib.asynccontextmanager
    async def connected(self, sink):
        machine = self._machine
        # The kernel releases a process's file lock when the process dies.
        machine.trainer.at_death += [self._store._root.release, self._supervisor.kill]
        self._sink_factory = sink_factory_of(sink)
        servers = [GymServer(spec.kind, spec.name, url_of(spec.name)) for spec in self._specs]
        settings = CoordinatorSettings(servers=servers, token=TOKEN, transport=machine.wire)
        self.gym = JobCoordinator(settings)
        try:
            yield self
        finally:
            await self.gym.close()
            self._supervisor.kill()

    async def start(self) -> None:
        for spec in self._specs:
            self._start(spec)
        self._machine.servers = [spec.name for spec in self._specs]
        await self.gym.until_up(START_TIMEOUT_S)

    def transport_to(self, server: str) -> httpx.AsyncBaseTransport:
        def send(request):
            url = httpx.URL(url_of(server), raw_path=request.url.raw_path)
            return self._machine.send(redirected(request, url))

        return httpx.MockTransport(send)

    def _start(self, spec) -> None:
        def restart() -> None:
            if self._supervisor.state == "runs":
                context = self._supervisor.context()
                self._machine.loop.call_later(SERVER_RESTART_S, self._start, spec, context=context)

        process = Process(spec.name, at_death=[restart])
        self._supervisor.at_death.append(process.kill)
        self._machine.import_user_code()
        own = ServerContext(self.root, self, TOKEN, sink_factory=copy.deepcopy(self._sink_factory))
        app = process.context().run(spec.build, own)
        self._machine.wire.hosts[spec.name] = Host(process, app)
