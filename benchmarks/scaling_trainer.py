"""A trainer with `Job`'s defaults. It is also copied into the source tree of the last release."""

from __future__ import annotations

import asyncio
import base64
import ctypes
import gc
import random
import time
import tracemalloc
from pathlib import Path
from typing import Any

import httpx
from starlette.responses import Response

from benchmarks.child import arguments, take_commands
from benchmarks.trainer import TOOLS
from benchmarks.workload import CHAT, Script, agent, chat_request
from quiesce import Job, Saved, Skipped

SCREENSHOT_BYTES = 200_000


async def screen(scope: Any, receive: Any, send: Any) -> None:
    if scope["type"] == "http":
        picture = random.Random(scope["path"]).randbytes(SCREENSHOT_BYTES * 3 // 4)
        await Response(base64.b64encode(picture), media_type="text/plain")(scope, receive, send)


async def screen_agent(task: dict[str, Any], http: httpx.AsyncClient) -> float:
    script = Script.of(task)
    messages = []
    for turn in range(script.turns):
        picture = (await http.post(f"http://screen/{script.number}/{turn}")).text
        part = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{picture}"}}
        messages.append({"role": "user", "content": [part]})
        request = chat_request(script.number, messages, with_ids=False)
        response = await http.post(task["model"] + CHAT, json=request)
        messages.append(response.json()["choices"][0]["message"])
    return 1.0


class JobTrainer:
    """The commands of this process."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._saves = list[bool]()
        job.engine.listen(lambda outcome: self._saves.append(isinstance(outcome, Saved)))

    async def play(self, tasks: list[Any]) -> None:
        await self._job.play(self._job.step + 1, tasks)

    async def start(self, tasks: list[Any]) -> None:
        self._playing = asyncio.create_task(self.play(tasks))

    async def until_unfinished(self, count: int) -> None:
        ledger = self._job._running.source.rl.ledger
        while len(ledger.unfinished()) > count:  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async def finish(self) -> None:
        await self._playing

    async def save(self) -> int:
        """Save, and return the number of snapshots so far."""
        if not isinstance(outcome := await self._job.save(), Saved | Skipped):
            raise RuntimeError(f"The save has failed: {outcome}")
        return sum(self._saves)

    async def until_periodic(self, count: int) -> None:
        """Wait until this many further saves have ended or were skipped."""
        goal = len(self._saves) + count
        while len(self._saves) < goal:  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async def hold_gil(self, seconds: int) -> None:
        await self.save()  # No other save begins right after it.
        ctypes.PyDLL(None).sleep(seconds)

    async def allocated_bytes(self) -> int:
        """Return the memory that has been allocated since the first call, and is still in use."""
        tracemalloc.start()
        await self.save()
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    async def cpu_s_without_job(self, tasks: list[Any]) -> float:
        mounts = {"http://screen": httpx.ASGITransport(screen)}
        async with httpx.AsyncClient(mounts=mounts, timeout=None) as http:
            before_s = time.process_time()
            await asyncio.gather(*(screen_agent({**task, "generation": 0}, http) for task in tasks))
            return time.process_time() - before_s


async def main(*, folder: Path, has_screen: bool = False, **options: Any) -> None:
    options["agent"] = "benchmarks.scaling_trainer:screen_agent" if has_screen else agent
    tools = {"screen": "benchmarks.scaling_trainer:screen"} if has_screen else TOOLS
    async with Job(folder / "root", tools=tools, **options) as job:
        await take_commands(JobTrainer(job))


if __name__ == "__main__":
    asyncio.run(main(**arguments()))
