"""Measures the CPU time of a model call whose tokens are captured, in all processes together."""

from __future__ import annotations

import asyncio
import json
import time

from attrs import frozen
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from benchmarks.child import child, first_of
from benchmarks.comparison.gateway_agent import WAYS
from benchmarks.comparison.scenario import Row
from benchmarks.measure import file_sizes, temporary_folder
from benchmarks.model import NEVER, Model
from benchmarks.workload import GENERATED_TOKENS, Shape


@frozen
class Load:
    """Each rollout makes `calls` measured calls, after a short history and after a long one."""

    rollouts: int = 16
    calls: int = 5
    call_s: float = 1.0
    first_turns: tuple[int, ...] = (0, 50)


class HealthyModel(Model):
    """Answers the health checks of rllm's gateway, which would otherwise stop using it."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await (Response() if scope["path"] == "/health" else super().__call__)(scope, receive, send)


async def gateways(load: Load) -> list[Row]:
    return [await _run(way, load, first_turn) for way in WAYS for first_turn in load.first_turns]


async def _run(way: str, load: Load, first_turn: int) -> Row:
    """Measure the calls between the first one, which warms caches, and the last one."""
    shape = Shape()
    model = HealthyModel(shape)
    last_turn = first_turn + load.calls + 1
    task = {"first_turn": first_turn, "calls": load.calls + 2}
    tasks = [task | {"number": number} for number in range(load.rollouts)]
    module = "benchmarks.comparison.gateway_agent"
    with temporary_folder() as folder:
        async with model.served():
            model.hold_from(first_turn + 1)
            begun_s = time.monotonic()
            async with child(module, folder, model=model.url, way=way) as process:
                playing = asyncio.create_task(process.call("play", tasks))
                await first_of(playing, model.until_held(load.rollouts))
                start_s = model.calls[0].at_s - begun_s
                # Work that was put off must be done before the measurement begins or ends.
                await asyncio.sleep(load.call_s)
                model.call_s = load.call_s
                with process.cpu_s() as used_s:
                    model.hold_from(last_turn)
                    await first_of(playing, model.until_held(load.rollouts))
                    await asyncio.sleep(load.call_s)
                model.call_s = 0.0
                model.hold_from(NEVER)
                ids = await playing
                memory_mb = process.memory_mb()[1]
        disk_mb = sum(file_sizes(folder).values()) / 1e6
    expected = json.loads(model.reply(0, last_turn, with_ids=True))
    if ids != expected["prompt_token_ids"] + expected["choices"][0]["token_ids"]:
        raise RuntimeError(f"{way} has captured other tokens than the model has sent.")
    mean_turn = (first_turn + last_turn) / 2
    turn_tokens = shape.observed_tokens + GENERATED_TOKENS
    return {
        "contender": way,
        "prompt_tokens": round(shape.observed_tokens + mean_turn * turn_tokens),
        "call_cpu_s": used_s["all"] / load.rollouts / load.calls,
        "start_s": start_s,
        "memory_mb": memory_mb,
        "disk_mb": disk_mb,
    }
