"""The processes of a job that loses a server.

The drill sets the pace: the model answers only the turns that the drill has allowed, and the
trainer saves only on request.

A fork server imports this module once, and each forked process calls `main([name, folder])`.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import sys
from functools import partial
from pathlib import Path
from typing import Any

import httpx
from attrs import field, frozen
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce import Config, Engine, FolderStore, Participant, Saved
from quiesce.controller import DataPlanePart, MemoryDataPlane
from quiesce.demo.scripted import completion
from quiesce.gym import (
    AgentServer,
    Gym,
    GymCoordinator,
    GymServer,
    HttpSink,
    PolicyServer,
    ProgramServer,
    ResourceServer,
    receiving,
    serve,
)
from quiesce.models.apis.api import Generation
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.loader import ListLoader
from quiesce.participants.controller.participant import Controller
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.placement import service_of
from tests.assembled.events import EventLog, LogTail
from tests.assembled.frozenlake_env import KINDS
from tests.assembled.spec import write_atomically
from tests.assembled.trainer import BOOTSTRAP, Anchors, TrainPump, log_to_stderr
from tests.gym_world import Counter
from tests.harness.job import ask
from tests.kills.places import Places
from tests.kills.processes import TOKEN, JobFolder
from tests.program_world import Box, DictSandbox

TURNS, GROUP = 8, 2
FIRST, PROMPTS = 4, 5  # FIRST prompts play at once. The remaining one is drawn after the loss.
LOOK_EVERY_S = 0.01
RETRY_DELAY_S = 0.01
ROOT_VARIABLE = "ROOT_ON_THIS_HOST"


@frozen
class Folder(JobFolder):
    """The files through which a drill and its processes communicate."""

    addresses: dict[str, str] = field(factory=dict)
    lost_after_s: float = 2.0
    access: str = "private"

    def address(self, name: str) -> str:
        return self.addresses.get(name, "127.0.0.1")

    def url(self, name: str) -> str:
        return f"http://{self.address(name)}:{self.ports[name]}"

    @property
    def root(self) -> Path:
        return Path(os.environ.get(ROOT_VARIABLE, self.path / "snapshots"))

    @property
    def servers(self) -> dict[str, wire.Kind]:
        return {name: KINDS[service_of(name)] for name in self.ports if service_of(name) in KINDS}

    @property
    def programs(self) -> Path:
        """If this file exists, the agent servers are program servers."""
        return self.path / "programs"

    @property
    def save(self) -> Path:
        """While this file exists, the trainer tries to save. It removes the file on success.

        A number in the file is a deadline in seconds.
        """
        return self.path / "save"

    def allow(self, turns: int) -> None:
        """Allow more turns. The count is a file's size, so the drill and the trainer can add."""
        with (self.path / "allowed").open("ab") as file:
            file.write(b"." * turns)

    @property
    def allowed(self) -> int:
        return (self.path / "allowed").stat().st_size

    def note(self, event: str, **data: Any) -> None:
        """Record what really happened, in a log that no kill or restore can undo."""
        log = EventLog(self.path / "events.jsonl", shared=True)
        log.write(event, **data)
        log.close()

    def noted(self, event: str) -> list[dict[str, Any]]:
        return [one for one in LogTail(self.path / "events.jsonl").new() if one["event"] == event]


def rollout_of(task: Any) -> str:
    return f"p{task['prompt']}_g{task['generation']}"


# -- the rollouts ----------------------------------------------------------------------------------


async def converse(task: Any, think: Any, add: Any) -> dict[str, Any]:
    """Play one rollout, and return what the audit needs.

    `counts` reveals a tool effect that was applied twice or not at all. `heard` lists the model's
    replies. Each is unique, so they identify the generations that the training row must contain.
    """
    messages: list[dict[str, str]] = []
    counts: list[int] = []
    for turn in range(TURNS):
        said = {"rollout": rollout_of(task), "turn": turn, "late": task["prompt"] >= FIRST}
        messages.append({"role": "user", "content": json.dumps(said | {"counts": counts})})
        reply = await think({"model": "m", "messages": messages})
        messages.append(reply["choices"][0]["message"])
        counts.append(await add(turn + 1))
    return {"reward": 1.0, "counts": counts, "heard": [one["content"] for one in messages[1::2]]}


async def play(task: dict[str, Any], http: httpx.AsyncClient) -> dict[str, Any]:
    async def add(n: int) -> Any:
        return (await ask(http, "http://tools/add", {"n": n}))["count"]

    return await converse(task, partial(ask, http, "http://policy/v1/chat/completions"), add)


def program_server(job: Folder, name: str, others: dict[str, str]) -> ProgramServer:
    """Return a server whose programs run a command to update a counter in their files."""
    results: dict[str, Any] = {}

    async def program(box: Box) -> None:
        task = box.launch.task

        async def work(n: int) -> str:
            job.note("effect", rollout=rollout_of(task))
            box.files["count"] = str(int(box.files.get("count", 0)) + n)
            return box.files["count"]

        async def add(n: int) -> int:
            return int(await box.sh(f"add {n}", partial(work, n)))

        think = partial(ask, box.http, "/v1/chat/completions")
        results[rollout_of(task)] = await converse(task, think, add)

    return ProgramServer(
        name, ["agent"], others, job.root, TOKEN, run_token=TOKEN, sandbox=DictSandbox(program),
        reward=lambda finished: results[rollout_of(finished.task)], scratch=job.path / "scratch",
    )  # fmt: skip


# -- servers ---------------------------------------------------------------------------------------


def model(job: Folder) -> Starlette:
    async def answer(request: Request) -> JSONResponse:
        asked = json.loads((await request.json())["messages"][-1]["content"])
        job.note("generation", rollout=asked["rollout"], turn=asked["turn"])
        while asked["turn"] + TURNS * asked["late"] >= job.allowed:  # noqa: ASYNC110  it is a file
            await asyncio.sleep(LOOK_EVERY_S)
        return JSONResponse(completion(Generation(1, "m", secrets.token_hex(8))))

    return Starlette(routes=[Route("/v1/chat/completions", answer, methods=["POST"])])


class Tools(Counter):
    def __init__(self, job: Folder) -> None:
        super().__init__()
        self._job = job

    async def add(self, request: Request) -> JSONResponse:
        headers = request.headers
        self._job.note("effect", rollout=headers[wire.ROLLOUT], run=headers[wire.RUN])
        return await super().add(request)


def server(job: Folder, name: str) -> Any:
    if job.servers[name] == "policy":
        sink = HttpSink(job.url("sink"), TOKEN)
        return PolicyServer(name, job.url("model"), sink, job.root, TOKEN)
    if job.servers[name] == "resource":
        tools = Tools(job)
        return ResourceServer(name, tools.app, codec=tools, root=job.root, token=TOKEN)
    others = {other: job.url(other) for other, kind in job.servers.items() if kind != "agent"}
    if job.programs.exists():
        return program_server(job, name, others)
    return AgentServer(name, play, others, job.root, TOKEN, run_token=TOKEN)


# -- the trainer -----------------------------------------------------------------------------------


class Pacing(Participant):
    """Lets the generations in flight finish during the drain, because a save waits for them."""

    name, calls = "pacing", frozenset({"gym"})

    def __init__(self, job: Folder) -> None:
        self._job = job

    async def drain(self, _: object) -> None:
        if self._job.engine["drain"] == "calls":
            self._job.allow(1)


class Books(RlController):
    """A controller that logs each run that it sends or seals."""

    job: Folder

    async def send(self, rollout_id: str) -> Any:
        if (request := await super().send(rollout_id)) is not None:
            self._note("sent", request)
        return request

    async def finish(self, request: wire.RunRequest, reply: wire.RunReply) -> bool:
        if sealed := await super().finish(request, reply):
            self._note("sealed", request)
        return sealed

    async def rows(self, step: int) -> Any:
        for rollout, row in (rows := await super().rows(step)).items():
            self.job.note("row", rollout=rollout, token_ids=row["token_ids"])
        return rows

    def _note(self, event: str, run: wire.RunRequest) -> None:
        entry = self.ledger.get(run.rollout_id)
        about = {"run": run.attempt_index, "lineage": run.lineage, "server": entry and entry.server}
        self.job.note(event, rollout=run.rollout_id, **about)


async def save_when_told(job: Folder, engine: Engine) -> None:
    while True:
        if job.save.exists():
            deadline_s = job.save.read_text()
            saving = engine.save_before(float(deadline_s)) if deadline_s else engine.save()
            if isinstance(await saving, Saved):
                job.save.unlink()
        await asyncio.sleep(5 * LOOK_EVERY_S)


async def train(job: Folder) -> None:
    """Run one trainer process. At the end, record the ledger's total and any leftovers."""
    plane, barrier = MemoryDataPlane(), AsyncBarrier()
    servers = [GymServer(kind, name, job.url(name)) for name, kind in job.servers.items()]
    actor = GymCoordinator(servers, TOKEN, run_token=TOKEN, lost_after_s=job.lost_after_s)
    prompts = ListLoader([{"prompt": number} for number in range(PROMPTS)])
    rl = Books(plane, barrier, actor, prompts, group_size=GROUP)
    rl.job, learning = job, TrainPump(rl, Anchors(job.anchors), groups_per_step=1)
    pump = RolloutPump(
        rl, concurrency=FIRST * GROUP, max_open_groups=FIRST, retry_delay_s=RETRY_DELAY_S
    )
    engine = Engine(
        Config.from_mapping(job.engine),
        FolderStore(job.root, access=job.access),
        [Gym([actor]), DataPlanePart(plane), Controller(rl), Pacing(job)],
        barrier=barrier,
        anchor=lambda: None if rl.committing else learning.anchor,
    )
    sink = receiving(plane, TOKEN, job.ports["sink"], host=job.address("sink"))
    async with sink, asyncio.TaskGroup() as group:
        await actor.until_up(600)
        restored = await engine.restore(if_none="start")
        learning.load(restored.anchor or BOOTSTRAP)
        saving = group.create_task(save_when_told(job, engine))
        await asyncio.gather(learning.run(), pump.run())
        await rl.tend()
        left = [entry.rollout_id for entry in rl.ledger.entries() if entry.state != "trained"]
        left += [*await plane.keys(TRAIN), *await plane.keys(CAPTURE)]
        said = {"from": restored.snapshot, "trained": rl.ledger.totals.trained, "left": left}
        write_atomically(job.ended, json.dumps(said))
        await saving  # The drill ends this process.


def main(arguments: list[str]) -> None:
    log_to_stderr()
    name, job = arguments[0], Folder.read(Path(arguments[1]))
    if name == "trainer":
        asyncio.run(train(job))
    else:
        app = (
            model(job) if name == "model" else Places(job.path, name).around(server(job, name).app)
        )
        job.note("listening")
        serve(app, job.address(name), job.ports[name])


if __name__ == "__main__":
    main(sys.argv[1:])
