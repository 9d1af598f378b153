"""Measures a `Job`'s pause on Ray with 64 real servers, then simulates nodes with their costs."""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import httpx
from starlette.requests import Request
from starlette.responses import JSONResponse

import quiesce
from benchmarks.measure import temporary_folder
from benchmarks.saturation import saturation
from benchmarks.saves import MS, Stopwatch, middle
from benchmarks.simulated_nodes import ROLLOUTS_PER_NODE, TURNS, Costs, simulate
from benchmarks.tables import Table
from benchmarks.workload import Shape
from quiesce.demo import local_ray
from quiesce.participants.gym.client.fan_out import BRANCHES, Wave
from quiesce.servers.http.listening import serving

RELAYS, WORKERS, ROLLOUTS, REPEATS = 4, 32, 1000, 5
REQUESTS = 5  # the number of requests that each server gets in a pause


async def agent(task: Mapping[str, Any]) -> None:
    async with httpx.AsyncClient(timeout=None, verify=False) as client:
        messages: list[Any] = []
        while True:
            messages.append({"role": "user", "content": "Go on."})
            reply = await client.post(task["url"], json={"messages": messages})
            messages.append(reply.json()["choices"][0]["message"])


class _SteppedModel:
    """Answers each rollout's first turns at once, and later ones when it is told to."""

    def __init__(self) -> None:
        self._waiting: list[asyncio.Event] = []

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["path"] != "/v1/chat/completions":
            return await JSONResponse({}, 404)(scope, receive, send)
        length = len((await Request(scope, receive).json())["messages"])
        if length > 2 * TURNS:
            self._waiting.append(allowed := asyncio.Event())
            await allowed.wait()
        choice = {
            "index": 0, "message": {"role": "assistant", "content": "Yes."}, "token_ids": [1],
            "finish_reason": "stop", "logprobs": {"content": [{"token": "Yes.", "logprob": -1.0}]},
        }  # fmt: skip
        reply = {"object": "chat.completion", "choices": [choice], "prompt_token_ids": [1] * length}
        return await JSONResponse(reply)(scope, receive, send)

    def answer(self, calls: int) -> None:
        for allowed in self._waiting[:calls]:
            allowed.set()
        del self._waiting[:calls]

    async def until_all_wait(self) -> None:
        while len(self._waiting) < ROLLOUTS:  # noqa: ASYNC110
            await asyncio.sleep(0.1)


def _descendants(pid: int, prefixes: tuple[str, ...]) -> list[int]:
    """Return the processes below this one whose names begin with one of the prefixes."""
    found = []
    for listing in Path(f"/proc/{pid}/task").glob("*/children"):
        for child in map(int, listing.read_text().split()):
            found += [child] * Path(f"/proc/{child}/comm").read_text().startswith(prefixes)
            found += _descendants(child, prefixes)
    return found


async def _call_cost_s() -> float:
    """Return the CPU time that one call to a relay costs its caller."""
    import ray

    relays = [ray.get_actor(name) for name in ray.util.list_named_actors()] * (BRANCHES // RELAYS)
    wave, costs_s = Wave("", {}, [("", {})], 1.0), []
    for _ in range(10 * REPEATS):
        began_s = time.process_time()
        await asyncio.gather(*(relay.deliver.remote(wave) for relay in relays))
        costs_s.append((time.process_time() - began_s) / len(relays))
    return statistics.median(costs_s)  # A mean would include the job's health checks.


async def _real_servers(folder: Path) -> tuple[Table, Costs]:
    model, watch, saves, cpu_s = _SteppedModel(), Stopwatch(), [], []
    async with serving(model, 0) as url:
        async with quiesce.Job(
            folder, agent="benchmarks.cluster:agent", model=url, workers=WORKERS, group_size=1,
            concurrency=ROLLOUTS, cluster=quiesce.RayCluster(nodes=RELAYS), participants=[watch],
            config={"snapshot_attempt_interval_s": 3600}, notices=[],
        ) as job:  # fmt: skip
            tasks = [{"url": f"{url}/v1/chat/completions"}] * ROLLOUTS
            playing = asyncio.create_task(job.play(1, tasks))
            await model.until_all_wait()
            names = ("ray::Relay",), ("agent/", "policy/")
            groups = [_descendants(os.getpid(), prefixes) for prefixes in names]
            watch.cpu_s = {pid: 0.0 for group in groups for pid in group}
            await job.save()
            for _ in range(REPEATS):
                model.answer(ROLLOUTS // 100)
                await model.until_all_wait()
                if not isinstance(saved := await job.save(), quiesce.Saved) or saved.left_out:
                    raise RuntimeError(f"A measured save did not save every rollout: {saved}")
                saves.append(saved)
                cpu_s.append([sum(watch.cpu_s[pid] for pid in group) for group in groups])
            call_s = await _call_cost_s()
            playing.cancel()
        model.answer(ROLLOUTS)
    relays_s, servers_s = map(statistics.median, zip(*cpu_s, strict=True))
    table, servers = Table("cluster"), len(groups[-1])
    table.rows.append((servers, middle(it.pause_s for it in saves), servers_s * MS))
    return table, Costs(call_s, relays_s / servers / REQUESTS, servers_s / servers / REQUESTS)


async def cluster(node_counts: Sequence[int]) -> list[Table]:
    import ray

    with temporary_folder() as folder:
        (folder / "ray").mkdir()
        os.environ["RAY_worker_niceness"] = "0"  # noqa: SIM112
        local_ray.start(folder / "ray")
        try:
            real, costs = await _real_servers(folder / "root")
        finally:
            ray.shutdown()
    table = Table("simulated nodes")
    for count in node_counts:
        with temporary_folder() as folder:
            results = await simulate(folder / "root", count, costs, REPEATS)
        pauses_s, wholes_s = zip(*results, strict=True)
        row = count * ROLLOUTS_PER_NODE, middle(pauses_s), middle(wholes_s)
        table.rows.append((count, *row))
    return [real, table, await saturation(max(node_counts), Shape(128, waiting_groups=0))]
