"""The hosts of a job and the network between them, which records what the oracle needs."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from pathlib import Path

from quiesce.checks.in_process import InProcess
from quiesce.controller import MemoryDataPlane
from quiesce.gym import AgentServer, PolicyServer, ProgramServer, ResourceServer
from quiesce.participants.gym.protocol import wire
from tests.harness.network import Host, Network, url_of
from tests.harness.processes import Process
from tests.simulation import agents
from tests.simulation.cases import Event, Setup
from tests.simulation.model import Model
from tests.simulation.story import Story, now_s

TOKEN = "the-token-of-the-simulation-0123456789"
TRAINER = "trainer"


class Wire(Network):
    """A network that can be partitioned and that observes every request.

    Attributes:
        turns: How many model replies each history has received, by rollout, lineage and
            incarnation.
        on_request: Listeners that are called with the receiver, path and body of every request.
    """

    def __init__(self, story: Story, *, is_verbose: bool) -> None:
        super().__init__()
        self._story, self._is_verbose = story, is_verbose
        self._partitions = Counter[tuple[str, str]]()
        self.turns: dict[tuple[str, int, int], int] = {}
        self.on_request = []

    async def _deliver(self, caller, name, request, body):
        path, headers = request.url.path, request.headers
        for listener in self.on_request[:]:
            listener(name, path, body)
        what = f"{path} {headers.get(wire.ROLLOUT, '')} {headers.get(wire.RUN, '')}"
        if self._is_verbose:
            self._story.tell(f"    {caller} > {name}{what} {body[:200]}")
        response = await super()._deliver(caller, name, request, body)
        if self._is_verbose:
            self._story.tell(f"    {caller} < {name}{what} {response.content[:200]}")
        if wire.ROW in response.headers and response.is_success:
            incarnation = int(headers[wire.RUN].partition(".")[0])
            history = headers[wire.ROLLOUT], int(headers[wire.LINEAGE]), incarnation
            number = int(headers[wire.CALL].removeprefix("call-"))
            self.turns[history] = max(self.turns.get(history, 0), number)
        return response

    async def until_due(self, event: Event) -> None:
        await asyncio.sleep(event.at_s)
        if event.after:
            await self._next_request(event.after, timeout_s=20)
            await asyncio.sleep(event.lag_s)

    async def _next_request(self, route: str, timeout_s: float) -> None:
        sent = asyncio.Event()

        def listen(_, path, __):
            if path.endswith(route):
                sent.set()

        self.on_request.append(listen)
        try:
            await asyncio.wait_for(sent.wait(), timeout_s)
        except TimeoutError:
            pass
        finally:
            self.on_request.remove(listen)

    async def partition(self, links: list[tuple[str, str]], for_s: float) -> None:
        """Drop all packets in these directions for a while."""
        self._partitions.update(links)
        for link in links:
            self.part(*link)
        await asyncio.sleep(for_s)
        self._partitions.subtract(links)
        for link in links:
            if not self._partitions[link] and link in self._cut:
                self._cut.pop(link).set()

    def partitioned(self) -> set[str]:
        return {name for link in self._cut for name in link}


class SimulatedCluster:
    """Starts the servers and tracks how long each has been healthy."""

    def __init__(self, root: Path, setup: Setup, story: Story, *, is_verbose: bool = False) -> None:
        self.root, self.setup, self.story = root, setup, story
        self.wire, self.model = Wire(story, is_verbose=is_verbose), Model(story)
        self.servers, self.tools, self.sandboxes = {}, {}, {}
        self.tool_delays_s: list[float] = []
        self.plane: MemoryDataPlane | None = None
        self.trainer_process: Process | None = None
        self.troubled_at_s: dict[str, float] = {}  # When a fault last began or ended, by server.
        self.handed_over = set[Process]()

    def process(self, name: str) -> Process:
        return self.wire.hosts[name].process

    def note_trouble(self, *names: str) -> None:
        self.troubled_at_s |= dict.fromkeys(names, now_s())

    def is_healthy(self, name: str, since_s: float) -> bool:
        process = self.process(name)
        runs = process.state == "runs" and process not in self.handed_over
        is_calm = self.troubled_at_s.get(name, float("-inf")) < since_s
        return runs and is_calm and name not in self.wire.partitioned()

    def start(self, name: str) -> None:
        """Start a server, killing any previous server at the same address."""
        if name in self.wire.hosts:
            self.process(name).kill()
            self.note_trouble(name)
        process = Process(name)
        self.servers[name] = process.context().run(self._server, name, process)
        self.wire.hosts[name] = Host(process, self.servers[name].app)

    def kill_all(self) -> None:
        for host in self.wire.hosts.values():
            host.process.kill()

    def new_plane(self) -> MemoryDataPlane:
        if self.plane is None or not self.setup.plane_survives:
            self.plane = MemoryDataPlane()
            self.plane.pause = lambda: asyncio.sleep(self.setup.plane_s)
        return self.plane

    async def put(self, key, row) -> None:
        """Store a capture row. The cluster acts as the policy servers' sink."""
        await asyncio.sleep(0.001)
        if self.trainer_process.state == "dead" and not self.setup.plane_survives:
            raise OSError("the data plane is gone")
        await self.plane.put(key, json.loads(json.dumps(row)))

    def _server(self, name: str, process: Process):
        setup, root = self.setup, self.root
        if name.startswith("policy"):
            return PolicyServer(
                name, "http://model", self, root, TOKEN, policy_version=self.model.version,
                pause_routes="vllm", reset_cache=False, model_servers=["http://model"],
                inner=InProcess(self.model.app(name, process)),
            )  # fmt: skip
        if name.startswith("tools"):
            self.tools[name] = tool = agents.Tool(self.story, self.tool_delays_s)
            how = {"codec": tool} if setup.has_codec else {"mode": "replay"}
            return ResourceServer(
                name, tool.app, root=root, token=TOKEN, reads=["/look"], forkable=True, **how
            )
        urls = {it: url_of(it) for it in setup.servers if not it.startswith("agent")}
        common = {"run_token": TOKEN, "inner": self.wire}
        if setup.style == "program":
            self.sandboxes[name] = sandbox = agents.Sandbox()
            return ProgramServer(
                name, agents.COMMAND, urls, root, TOKEN,
                sandbox=sandbox, reward=agents.reward_of, max_turns=100, **common,
            )  # fmt: skip
        return AgentServer(
            name, agents.agent, urls, root, TOKEN, write_ahead=setup.write_ahead, **common
        )
