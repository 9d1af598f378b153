"""A program server in this process with real sandboxes, whose programs take a turn when told to."""

from __future__ import annotations

import asyncio
import ctypes
import json
import math
import os
import platform
import shutil
import struct
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import cache
from pathlib import Path
from typing import Any

import httpx
from attrs import frozen

from benchmarks import program_agent
from benchmarks.fleet import TOKEN, Model, Rows
from benchmarks.program_agent import Task
from benchmarks.saves import Job
from quiesce.checks.in_process import ByHost, InProcess
from quiesce.gym import GymCoordinator, GymServer, PolicyServer, ProgramServer, RunRequest
from quiesce.models.apis import chat
from quiesce.models.apis.api import Generation, ToolCall
from quiesce.sandbox import Contents, ExecSandbox, OverlaySandbox, Sandbox, State
from quiesce.sandboxes.backends import bubblewrap
from quiesce.util.reply import call_id

AGENT, PYTHON = Path(program_agent.__file__).resolve(), Path(sys.executable).resolve()
READ_ONLY = (*bubblewrap.SYSTEM, sys.base_prefix, os.path.realpath(sys.base_prefix), AGENT)
LOOK_EVERY_S = 0.01
PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}


@cache
def _task_clock() -> int:
    """Return the file descriptor of a perf counter for CPU time, or -1 if there is none.

    `getrusage` would miss the processes that a sandbox's first process reaps.
    """
    software, task_clock, inherit, unprivileged = 1, 1, 1 << 1, 1 << 5 | 1 << 6
    event = struct.pack("IIQ24xQ16x", software, 64, task_clock, inherit | unprivileged)
    number = PERF_EVENT_OPEN.get(platform.machine())
    return -1 if number is None else ctypes.CDLL(None).syscall(number, event, 0, -1, -1, 8)


def all_cpu_s() -> float:
    """Return the CPU time of this thread and of all threads and processes that it has started.

    Counting begins at the first call. The result is NaN if the kernel provides no counter.
    """
    fd = _task_clock()
    return math.nan if fd < 0 else struct.unpack("Q", os.read(fd, 8))[0] / 1e9


@frozen
class Copy:
    """One measured save point. `new_bytes` is the size of contents that the previous one lacked."""

    took_s: float
    cpu_s: float
    ended_s: float
    new_bytes: int


class Timed:
    """A sandbox whose saves are measured."""

    def __init__(self, sandbox: Sandbox) -> None:
        self._sandbox, self._known = sandbox, dict[str, frozenset[str]]()
        self.copies = list[Copy]()
        all_cpu_s()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sandbox, name)

    async def save(self, name: str, contents: Contents) -> State:
        cpu_s, begun_s = all_cpu_s(), time.perf_counter()
        state = await self._sandbox.save(name, contents)
        ended_s, cpu_s = time.perf_counter(), all_cpu_s() - cpu_s
        new = state.contents - self._known.get(name, frozenset())
        self._known[name] = state.contents
        new_bytes = sum(len(contents.get(digest)) for digest in new)
        self.copies.append(Copy(ended_s - begun_s, cpu_s, ended_s, new_bytes))
        return state


class Folders:
    """The cheapest possible `Provider`.

    A container is a bubblewrap sandbox around a few folders, and commands enter it with `nsenter`.
    It works directly on the image, and its shells cannot be replaced.
    """

    def __init__(self, image: Path, scratch: Path) -> None:
        self._places = {
            "/workspace": image,
            "/tmp": scratch / "tmp",
            "/home/agent": scratch / "home",
        }
        self._running: dict[str, tuple[asyncio.subprocess.Process, int]] = {}

    async def create(self, name: str, _: Mapping[str, Any]) -> str:
        for folder in self._places.values():
            folder.mkdir(parents=True, exist_ok=True)
        mounts = [("--bind", folder, place) for place, folder in self._places.items()]
        mounts += [("--ro-bind-try", path, path) for path in READ_ONLY]
        process = await asyncio.create_subprocess_exec(
            "unshare", "--map-root-user", bubblewrap.find(), "--unshare-pid", "--die-with-parent",
            "--proc", "/proc", "--dev", "/dev", *(str(part) for mount in mounts for part in mount),
            "sh", "-c", "echo; exec sleep infinity", stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip
        assert process.stdout is not None
        await process.stdout.readline()
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
        self._running[name] = process, int(await asyncio.to_thread(children.read_text))
        return name

    async def exec(self, container: str, command: Sequence[str], stdin: bytes) -> bytes:
        process = await asyncio.create_subprocess_exec(
            "nsenter", f"--target={self._running[container][1]}", "--preserve-credentials",
            "--user", "--mount", "--pid", "--root", "env", "--chdir=/", *command,
            env={**bubblewrap.ENV, "HOME": "/home/agent"},
            stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip
        talking = asyncio.create_task(process.communicate(stdin))
        try:
            output, _errors = await asyncio.shield(talking)
        finally:
            await talking  # a cancelled command ends with its container
        if process.returncode:
            raise RuntimeError(f"exit code {process.returncode}")
        return output

    async def remove(self, container: str) -> None:
        """Kill the container and delete its /tmp. The benchmark deletes the other folders later."""
        process, _ = self._running.pop(container)
        process.kill()
        await process.communicate()
        await asyncio.to_thread(shutil.rmtree, self._places["/tmp"])


def overlay(image: Path, scratch: Path) -> Sandbox:
    return OverlaySandbox(image, read_only=AGENT, scratch=scratch)


def layered(image: Path, scratch: Path) -> Sandbox:
    return OverlaySandbox(image, read_only=AGENT, scratch=scratch, copy_image=False)


def walk(image: Path, scratch: Path) -> Sandbox:
    provider = Folders(image, scratch)
    return ExecSandbox(provider, python=str(PYTHON), record_commands=False, scratch=scratch)


class ToolModel(Model):
    """A model whose every reply calls a tool.

    Attributes:
        answered_s: The time at which each call was answered.
        took_s: How long each call took, as measured by the program.
    """

    def __init__(self, *, scattered: bool) -> None:
        super().__init__(0, 0, scattered=scattered)
        self.answered_s, self.took_s = list[float](), list[float]()

    def go_on(self, delay_s: float) -> None:
        self._allowed.clear()  # lift the limits of rollouts that were allowed single turns, too
        super().go_on(delay_s)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        body = json.loads(await request.aread())
        self.took_s.append(body["took_s"])
        await super().handle_async_request(request)
        self.answered_s.append(time.perf_counter())
        generation = Generation(len(self.answered_s), "policy", "", [ToolCall("work")])
        return httpx.Response(200, json=chat.reply(generation))


class Programs:
    """A program server and a policy server, which `benchmarks.saves.Job` can use as its fleet."""

    def __init__(self, root: Path, sandbox: Sandbox, *, scattered: bool) -> None:
        self.model, self.sandbox = ToolModel(scattered=scattered), Timed(sandbox)
        policy = PolicyServer("policy", "http://model", Rows(), root, TOKEN, inner=self.model)
        self.server = ProgramServer(
            "agent", [PYTHON, "-IS", AGENT, "{task}"], {"policy": "http://policy"}, root, TOKEN,
            sandbox=self.sandbox, scratch=root.parent, inner=InProcess(policy.app),
        )  # fmt: skip
        servers = [GymServer(kind, kind, f"http://{kind}") for kind in ("agent", "policy")]
        network = ByHost({"agent": self.server.app, "policy": policy.app})
        self.actors = [GymCoordinator(servers, TOKEN, transport=network)]
        self._runs: list[asyncio.Task[Any]] = []

    def begin(self, task: Task, saved_turns: int = 0) -> None:
        """Start a rollout. With `saved_turns`, resume it at that turn after the first restore."""
        again = int(saved_turns > 0)
        request = RunRequest(
            rollout_id=task["name"], attempt_index=again, incarnation=1 + again, lineage=0,
            expect="continuation" if again else "fresh",
            expect_call=call_id(saved_turns) if again else None, task={"task": task},
        )  # fmt: skip
        self._runs.append(asyncio.create_task(self.server.run(request)))

    async def until(self, count: str, number: int) -> None:
        """Wait until the server's counter reaches `number`. Raises RuntimeError if it cannot."""
        while self.server.counts[count] < number:
            if self.server.counts["failed_saves"] or self.server.counts["incomplete_states"]:
                raise RuntimeError("A sandbox's files were not saved. The log says why.")
            for run in filter(asyncio.Task.done, self._runs):
                raise RuntimeError(f"A program ended unexpectedly: {run.result().error}")
            await asyncio.sleep(LOOK_EVERY_S)

    async def take_a_turn(self, names: Sequence[str]) -> None:
        """Run each rollout to its next save point, where it waits for the model's reply."""
        for name in names:
            await self.model.asked(name)
        points = self.server.counts["save_points"]
        self.model.allow(names)
        await self.until("save_points", points + len(names))

    async def stop(self) -> None:
        await self.server.aclose()
        await asyncio.gather(*self._runs, return_exceptions=True)


@asynccontextmanager
async def programs(
    folder: Path, sandbox: Sandbox, *, scattered: bool = False
) -> AsyncIterator[tuple[Programs, Job]]:
    """Yield a fleet of programs, and the job that saves them into `folder/root`."""
    fleet = Programs(folder / "root", sandbox, scattered=scattered)
    job = Job(folder / "root", fleet)
    try:
        yield fleet, job
    finally:
        await job.close()
