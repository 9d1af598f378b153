"""A whole training job in one process: real Gym servers, engine, controller and folder.

Its processes and network are simulated, so it runs on virtual time (`processes.run`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import httpx
from attrs import evolve

from quiesce import Anchor, Config, Engine, FolderStore, Restored, Saved, SaveOutcome
from quiesce.fsm.ports.participant import Participant
from quiesce.fsm.tables import hold
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.loader import ListLoader
from quiesce.participants.controller.participant import Controller
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.data_plane.plane import TRAIN
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.participant import Gym
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.placement import service_of
from quiesce.rollouts import Runner
from quiesce.servers.agent.server import AgentServerCore, AgentSettings
from quiesce.servers.policy.server import PolicyServer
from quiesce.servers.resource.server import ResourceServer
from tests.gym_world import TOKEN, Counter
from tests.harness.model import MockModel
from tests.harness.network import Host, Network, url_of
from tests.harness.processes import Process

TURNS, PROMPTS, GROUP = 3, 1, 2
MODEL_S = 10.0  # The model's response time. It makes rollouts outlast two save attempts.
TRAINER, MODEL = "trainer", "model"
# Time is virtual. The timeouts are short only to limit the number of polls and renewals.
CONFIG = Config(
    prepare_timeout_s=1.5 * MODEL_S,
    commit_timeout_s=8,
    cut_timeout_s=8,
    seal_timeout_s=8,
    hold_after_seal_s=4,
    resume_timeout_s=3,
    resume_attempts=2,
    restore_timeout_s=20,
    lease_s=6,
    renew_every_s=2,
)
Servers = Mapping[str, wire.Kind]  # The kinds of one coordinator's servers, by name.
ONE_ACTOR: tuple[Servers, ...] = (
    {"agent.0": "agent", "agent.1": "agent", "policy": "policy", "tools": "resource"},
)
TWO_ACTORS: tuple[Servers, ...] = (
    {"agent": "agent", "policy": "policy", "tools": "resource"},
    {"agent.b": "agent", "policy.b": "policy", "tools.b": "resource"},
)


async def play(
    task: dict[str, Any], http: httpx.AsyncClient, policy: str = "policy", tools: str = "tools"
) -> dict[str, Any]:
    """A typical user's agent loop. Its result changes if a tool effect is repeated or lost."""
    said: list[str] = []
    for turn in range(TURNS):
        asked = {"messages": [{"role": "user", "content": f"{task['say']} {turn} {said[-1:]}"}]}
        reply = await ask(http, f"http://{policy}/v1/chat/completions", asked)
        count = (await ask(http, f"http://{tools}/add", {"n": turn + 1}))["count"]
        said.append(f"{reply['choices'][0]['message']['content']}: {count}")
    return {"reward": 1.0, "said": said}


def result_of(prompt: int) -> dict[str, Any]:
    """Return the result of `play` when every effect is applied exactly once."""
    said: list[str] = []
    for turn in range(TURNS):
        count = (turn + 1) * (turn + 2) // 2
        said.append(f"reply to prompt {prompt} {turn} {said[-1:]}: {count}")
    return {"reward": 1.0, "said": said}


async def ask(http: httpx.AsyncClient, url: str, body: Any) -> Any:
    reply = await http.post(url, json=body)
    reply.raise_for_status()
    return reply.json()


class InProcessJob:
    """Everything that outlives a process: the network and the disk.

    Configure it instead of subclassing it. A keyword replaces the class attribute of that name,
    and any other goes to the resource servers. A later assignment affects only new processes.

    Attributes:
        trainer: The trainer that was started last.
        effects: The tool calls that were applied, by any process.
        captured: The number of turns whose tokens reached any trainer.
    """

    config = CONFIG
    tasks: Sequence[dict[str, Any]] = [{"say": f"prompt {number}"} for number in range(PROMPTS)]
    group_size = GROUP
    ahead = PROMPTS  # How many groups are drawn before an earlier one is trained.
    concurrency = None  # How many rollouts run at once. None means all of the open groups.
    keeps = False  # Whether the controller retains finished rollouts, in `root / "rollouts"`.
    recovers = True  # Whether the controller can use its coordinator to recover rollouts.
    step = 0  # The step of the trainer's anchor.
    loop = staticmethod(play)
    model: Any = None  # Anything with an `app`. The default echoes the prompt after MODEL_S.
    environment: Any = Counter  # Creates a resource server's codec, which has its `app`.
    agent: Mapping[str, Any] = {}  # Options for the agent servers.
    policy: Mapping[str, Any] = {}  # Options for the policy servers.
    small_bytes = None  # Servers share files above this size between snapshots.
    private_roots = ()  # The kinds of servers that cannot rely on their predecessors' files.

    def __init__(self, root: Path, actors: Sequence[Servers] = ONE_ACTOR, **settings: Any) -> None:
        for name in settings.keys() & dir(self):
            setattr(self, name, settings.pop(name))
        self._tools = settings
        self.root = root
        self.actors = actors
        self.network = Network()
        self.model = self.model or MockModel(delay_s=MODEL_S)
        self.effects: list[str] = []
        self.captured = 0
        self.servers: dict[str, Any] = {}
        self.trainer: InProcessTrainer
        self.start_servers()

    def start_servers(self) -> None:
        for name in (MODEL, *(name for servers in self.actors for name in servers)):
            self.start_server(name)

    def start_server(self, name: str) -> None:
        """Start a fresh server with no state."""
        process = Process(name)
        app = process.context().run(self._app, name)
        self.network.hosts[name] = Host(process, app)

    def _app(self, name: str) -> Any:
        if name == MODEL:
            return self.model.app
        neighbours = next(servers for servers in self.actors if name in servers)
        self.servers[name] = self._server(neighbours[name], name, neighbours)
        return self.servers[name].app

    def _server(self, kind: wire.Kind, name: str, neighbours: Servers) -> Any:
        if kind == "policy":
            options = {"upstream": f"http://{MODEL}", "inner": self.network, **self.policy}
            server = PolicyServer(name, sink=self, root=self.root, token=TOKEN, **options)
        elif kind == "resource":
            tool = self.environment()
            tool.applied = self.effects
            options = {"codec": tool, **self._tools}
            server = ResourceServer(name, tool.app, root=self.root, token=TOKEN, **options)
        else:
            called = {its: service_of(server) for server, its in neighbours.items()}
            loop = self.loop
            if self.actors[1:]:  # Each coordinator's servers have their own names.
                loop = partial(loop, policy=called["policy"], tools=called["resource"])
            options = {"policy": called["policy"], **self.agent}
            server = agent_server(name, loop, neighbours, self.root, self.network, **options)
        if self.small_bytes is not None:
            server.gate._writer._small_bytes = self.small_bytes
        if kind in self.private_roots:
            server.gate.has_private_root = True
        return server

    async def put(self, key: str, row: Any) -> None:
        """Act as the capture sink, sending rows to the current trainer."""
        while self.trainer.process.state == "stopped":  # noqa: ASYNC110  its connection waits
            await asyncio.sleep(0.1)
        if self.trainer.process.state == "dead":
            raise OSError("the data plane is away")
        await self.trainer.plane.put(key, row)
        self.captured += 1

    def start_trainer(self, root: Path | None = None) -> InProcessTrainer:
        """Start a trainer. Pass `root` to give it a different root from the servers'."""
        process = Process(TRAINER)
        self.trainer = process.context().run(self._trainer, process, root or self.root)
        return self.trainer

    def _trainer(self, process: Process, root: Path) -> InProcessTrainer:
        return InProcessTrainer(self, process, root)

    async def begin(self, *, save_after: int | None = 2, then: float = 1) -> None:
        """Play `save_after` turns, save, and continue for about `then` more generations.

        With `save_after=None`, no snapshot is taken.
        """
        await self.start_trainer().restore()
        await asyncio.sleep(((save_after or 1) - 0.5) * MODEL_S)
        if save_after is not None:
            await self.save()
        await asyncio.sleep((then + 0.5) * MODEL_S if save_after else then * MODEL_S)

    async def try_save(self) -> SaveOutcome | None:
        return await self.trainer.does(self.trainer.engine.save())

    async def save(self) -> Saved:
        outcome = await self.try_save()
        assert isinstance(outcome, Saved), outcome
        return outcome

    def configured(self, **keys: Any) -> Any:
        return evolve(self.config, **keys)

    async def crash(self, *, servers_too: bool = True, **choices: Any) -> Restored | None:
        """Kill and restart the processes, then restore with these choices."""
        self.trainer.process.kill()
        if servers_too:
            for name in self.network.hosts:
                self.replace(name)
        return await self.start_trainer().restore(**choices)

    def kill(self, name: str) -> None:
        self.network.hosts[name].process.kill()

    def replace(self, name: str) -> None:
        self.kill(name)
        self.start_server(name)

    def intercept(self, look: Callable[[str, httpx.Request], object]) -> None:
        """Call `look(server_name, request)` before each later request. It may raise."""
        deliver = self.network._deliver

        async def seen(caller: str, name: str, request: httpx.Request, body: bytes) -> Any:
            look(name, request)
            return await deliver(caller, name, request, body)

        self.network._deliver = seen  # type: ignore[method-assign]

    async def ended(self) -> None:
        await asyncio.wait_for(asyncio.shield(self.trainer.working), 3600)

    def start_overs(self) -> list[str]:
        return [entry.reason for entry in self.trainer.rl.ledger.entries() if entry.lineage]

    def runner(self, **options: Any) -> Runner:
        rl = self.trainer.rl
        return Runner(rl.gym, rl.plane, incarnation=rl.incarnation, **options)

    def phase(self, name: str) -> str:
        """Return the phase of a Gym server's hold, or "" for any other process."""
        return self.servers[name].gate.phase if name in self.servers else ""

    def held(self) -> list[str]:
        """Return the names of the running servers that are held."""
        return [
            name
            for name in self.servers
            if self.network.hosts[name].process.state == "runs" and self.phase(name) != hold.OPEN
        ]


class InProcessTrainer:
    """One process of the trainer, with its data plane, coordinators, controller and engine."""

    def __init__(self, job: InProcessJob, process: Process, root: Path) -> None:
        self.job, self.process, self.plane = job, process, MemoryDataPlane()
        barrier = AsyncBarrier()
        actors = [coordinator(servers, job.network) for servers in job.actors]
        gym = actors[0] if job.recovers and len(actors) == 1 else Actors(actors)
        self.rl = self._controller(job, barrier, gym)
        self.store = FolderStore(root)
        process.at_death.append(self.store._root.release)  # The kernel would release the lock.
        participants = all_participants(actors, self.plane, self.rl)
        self.engine = Engine(
            job.config, self.store, participants, barrier=barrier, anchor=self.anchor
        )
        self.working: asyncio.Task[None] | None = None

    def _controller(self, job: InProcessJob, barrier: AsyncBarrier, gym: Any) -> RlController:
        """Create the controller and the pump that sends its rollouts."""
        rl = RlController(
            self.plane, barrier, gym, ListLoader(job.tasks), group_size=job.group_size,
            keep_rollouts=job.root / "rollouts" if job.keeps else None,
        )  # fmt: skip
        at_once = job.concurrency or job.ahead * job.group_size
        self.pump = RolloutPump(rl, concurrency=at_once, max_open_groups=job.ahead)
        return rl

    def anchor(self) -> Anchor | None:
        return Anchor(self.job.step, "weights")

    async def does(self, work: Any) -> Any:
        """Run `work` in the trainer's process. Return its result, or None if the trainer dies."""
        task = work if isinstance(work, asyncio.Task) else self.process.start(work)
        died = asyncio.get_running_loop().create_future()
        self.process.at_death.append(lambda: died.done() or died.set_result(None))
        await asyncio.wait({task, died}, return_when=asyncio.FIRST_COMPLETED)
        return task.result() if task.done() else None

    async def restore(self, **choices: Any) -> Restored | None:
        """Restore and start working. Return None if the trainer dies. Engine errors propagate."""
        restored = await self.does(self.engine.restore(if_none="start", **choices))
        if restored is not None:
            self.working = self.process.start(self.work(restored))
        return restored

    async def work(self, _: Restored) -> None:
        """Run the job from the restore to its end."""
        await self.pump.run()

    async def rows(self) -> dict[str, dict[str, Any]]:
        """Return the training rows, by rollout."""
        return await self.plane.get_rows(TRAIN, await self.plane.keys(TRAIN))


class Actors:
    """Routes the controller's calls to several coordinators, each with its own agent servers."""

    def __init__(self, actors: Sequence[GymCoordinator]) -> None:
        self._actors = actors

    async def agents(self) -> Sequence[str]:
        return [name for actor in self._actors for name in await actor.agents()]

    async def run_rollout(self, server_name: str, request: wire.RunRequest) -> wire.RunReply:
        for actor in self._actors:
            if server_name in await actor.agents():
                return await actor.run_rollout(server_name, request)
        raise AssertionError(server_name)

    async def acknowledge(self, *told: Any, **named: Any) -> None:
        for actor in self._actors:
            await actor.acknowledge(*told, **named)

    async def retire(self, *told: Any, **named: Any) -> None:
        for actor in self._actors:
            await actor.retire(*told, **named)


def agent_server(
    name: str,
    loop: Any,
    neighbours: Servers,
    root: Path,
    network: httpx.AsyncBaseTransport,
    **options: Any,
) -> AgentServerCore:
    """Build an agent server whose loop can call the policy and resource servers in `neighbours`."""
    urls = {server: url_of(server) for server, kind in neighbours.items() if kind != "agent"}
    options = {"run_token": TOKEN, "inner": network} | options
    return AgentServerCore(
        AgentSettings(name=name, loop=loop, servers=urls, root=root, token=TOKEN, **options)
    )


def coordinator(servers: Servers, network: httpx.AsyncBaseTransport) -> GymCoordinator:
    listed = [GymServer(kind, name, url_of(name)) for name, kind in servers.items()]
    return GymCoordinator(listed, TOKEN, run_token=TOKEN, transport=network)


def all_participants(
    actors: Sequence[GymCoordinator], plane: MemoryDataPlane, rl: RlController
) -> list[Participant]:
    return [Gym(actors), DataPlanePart(plane), Controller(rl)]
