"""The processes of the job with slow tools, with and without quiesce."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import httpx

from benchmarks.child import arguments, take_commands
from benchmarks.measure import timed
from benchmarks.peers.loop import client
from benchmarks.workload import Script, Shape, Shells, agent, checksum_of
from quiesce import Job, Saved, Tool
from quiesce.participants.gym.client.connections import ConnectionPool
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http.listening import serving


class SlowShells(Shells):
    """Each command lasts until the measuring process responds, which can therefore count it."""

    def __init__(self, timer_url: str) -> None:
        super().__init__()
        self._timer_url = timer_url

    async def work_on(self, command: str) -> None:
        (await client().post(self._timer_url, content=command)).raise_for_status()


class Commands:
    """What the measuring process can request. Whatever is started runs until it is killed."""

    def __init__(self, folder: Path, model: str, timer: str, shape: dict[str, Any]) -> None:
        self._folder = folder
        self._model = model
        self._shells = SlowShells(timer)
        self._shape = Shape(**shape)
        self._stack = AsyncExitStack()
        self._outcomes: list[object] = []

    async def serve_tool(self) -> str:
        return await self._stack.enter_async_context(serving(self._shells, 0))

    async def play_without_quiesce(self, tool_url: str) -> None:
        urls = {"policy": self._model, "shell": tool_url}
        pool = ConnectionPool()

        async def route(request: httpx.Request) -> None:
            request.url = httpx.URL(urls[request.url.host] + request.url.path)

        async with asyncio.TaskGroup() as rollouts:
            for group in self._shape.tasks():
                for generation in range(self._shape.group_size):
                    task = group | {"generation": generation}
                    http = httpx.AsyncClient(
                        transport=pool,
                        timeout=None,
                        headers={wire.ROLLOUT: str(Script.of(task).number)},
                        event_hooks={"request": [route]},
                    )
                    rollouts.create_task(agent(task, http))

    async def start_job(self, has_codec: bool) -> None:
        # The tool connects to the timer. Without `forkable`, its sessions would not be rebuilt.
        tool = Tool(self._shells, codec=self._shells if has_codec else None, forkable=True)
        self._job = Job(
            self._folder / "root",
            agent=agent,
            model=self._model,
            tools={"shell": tool},
            group_size=self._shape.group_size,
        )
        await self._stack.enter_async_context(self._job)
        self._job.engine.listen(self._outcomes.append)
        # A task group ends this process if the step fails, so that nothing waits for it forever.
        tasks = await self._stack.enter_async_context(asyncio.TaskGroup())
        self._groups = tasks.create_task(self._job.play(1, self._shape.tasks()))

    async def pauses_s(self) -> list[float]:
        return [outcome.pause_s for outcome in self._outcomes if isinstance(outcome, Saved)]

    async def update_weights(self) -> float:
        """Return how long the trainer waits until it may load weights."""
        async with AsyncExitStack() as stack:
            with timed() as waiting:
                await stack.enter_async_context(self._job.new_weights(step=0))
        return waiting.took_s

    async def checksums(self) -> list[str]:
        groups = await self._groups
        return [checksum_of(each.trajectories, each.reward) for group in groups for each in group]

    async def run(self) -> None:
        async with self._stack:
            await take_commands(self)


if __name__ == "__main__":
    asyncio.run(Commands(**arguments()).run())
