"""The processes of a job of one rollout: a program server, a policy server and a trainer.

A fork server (tests.kills.forkserver) imports this module once, and each forked process calls
`main([name, job])`. The environment variable SETUP holds a `Setup` as JSON.
"""

from __future__ import annotations

import asyncio
import json
import os
from typing import Any, TypedDict

from quiesce import AsyncBarrier, Config, Engine, FolderStore, controller
from quiesce.gym import (
    Finished,
    Gym,
    GymCoordinator,
    GymServer,
    HttpSink,
    PolicyServer,
    ProgramServer,
    receiving,
    serve,
)
from quiesce.participants.data_plane.plane import CAPTURE
from tests.assembled.spec import write_atomically
from tests.kills.job import LOOK_EVERY_S
from tests.kills.processes import TOKEN, JobFolder, begin
from tests.programs import harnesses

SETUP, SAVE = "SETUP", "save"  # Creating the file SAVE in the job's folder requests a snapshot.
LIST = r"find . -mindepth 1 -printf '%p %y %m %l\n' | sort"
READ = r"find . -xtype f -printf '%P\0' -exec cat {} \; -printf '\0'"


class Setup(TypedDict):
    """The job's settings.

    `outside` is the port of the test's server. `arguments` and `files` extend the harness's own.
    """

    harness: str
    outside: int
    resume: list[str]
    arguments: list[str]
    files: dict[str, str]


async def workspace(finished: Finished) -> dict[str, Any]:
    names_and_texts = iter((await finished.run(READ)).output.split("\0"))
    return {
        "reward": float(finished.code == 0),
        "files": dict(zip(names_and_texts, names_and_texts, strict=False)),
        "listing": (await finished.run(LIST)).output.splitlines(),
    }


def server(job: JobFolder, name: str, setup: Setup) -> Any:
    port, scratch = setup["outside"], job.path / "scratch"
    if name == "policy":
        sink = HttpSink(job.url("sink"), TOKEN)
        model = f"http://127.0.0.1:{port}"
        return PolicyServer(name, model, sink, job.root, TOKEN, tokens="required").app
    options = harnesses.options(setup["harness"], job.path / "image", ports=[port], scratch=scratch)
    options["command"] += setup["arguments"]
    options["files"] = options.get("files", {}) | setup["files"]
    options["env"]["OUTSIDE_PORT"] = port
    return ProgramServer(
        name, servers={"policy": job.url("policy")}, root=job.root, token=TOKEN,
        reward=workspace, resume=setup["resume"], scratch=scratch, **options,
    ).app  # fmt: skip


async def save_when_asked(job: JobFolder, engine: Engine) -> None:
    while True:
        if (job.path / SAVE).exists():
            await engine.save()
            (job.path / SAVE).unlink()
        await asyncio.sleep(LOOK_EVERY_S)


async def train(job: JobFolder) -> None:
    """Run the rollout, then write its training row and any leftover capture keys to `job.ended`."""
    servers = [GymServer(kind, kind, job.url(kind)) for kind in ("agent", "policy")]
    gym, plane, barrier = (
        GymCoordinator(servers, TOKEN),
        controller.MemoryDataPlane(),
        AsyncBarrier(),
    )
    loader = controller.ListLoader([{"task": "Repair calc.py."}])
    rl = controller.RlController(plane, barrier, gym, loader, group_size=1, max_start_overs=1)
    participants = [Gym([gym]), controller.DataPlanePart(plane), controller.Controller(rl)]
    config = Config.from_mapping(job.engine)
    engine = Engine(config, FolderStore(job.root), participants, barrier=barrier)
    await gym.until_up(timeout_s=120)
    async with receiving(plane, TOKEN, job.ports["sink"]), asyncio.TaskGroup() as tasks:
        await engine.restore(if_none="start")
        saving = tasks.create_task(save_when_asked(job, engine))
        await controller.RolloutPump(rl, concurrency=1, max_open_groups=1).run()
        saving.cancel()
        await rl.claim(1, 1)
        [row] = (await rl.rows(1)).values()
        write_atomically(
            job.ended, json.dumps({"row": row, "stray": list(await plane.keys(CAPTURE))})
        )
    await engine.close()


def main(arguments: list[str]) -> None:
    name, folder = arguments
    job, _ = begin(name, folder)
    if name == "trainer":
        asyncio.run(train(job))
    else:
        serve(server(job, name, json.loads(os.environ[SETUP])), "127.0.0.1", job.ports[name])
