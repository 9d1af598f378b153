"""The audit passes the samples of an undisturbed run, and names each rollout that differs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import httpx
import pytest

pytest.importorskip("gymnasium", reason="the demo's lake is Gymnasium's (extra demo)")

from quiesce.demo.audit import ModelLog, audit
from quiesce.demo.lake import Lake
from quiesce.demo.options import GROUP_SIZE, Options
from quiesce.demo.scripted import Scripted
from tests.unit.quiesce.demo.support import played

TASKS = Options(rollouts=8, turns=4).tasks


async def samples_and_log(lake: Lake) -> tuple[list[dict[str, Any]], ModelLog]:
    transport = httpx.ASGITransport(Scripted().app)
    samples = []
    async with httpx.AsyncClient(transport=transport, base_url="http://model") as model:
        log = ModelLog(model)
        for number in range(8):
            group, generation = divmod(number, GROUP_SIZE)
            result = await played(log.app, {**TASKS[group], "generation": generation}, lake)
            replies = [call.reply["choices"][0] for call in log.calls if call.sample == number]
            token_ids = [token for reply in replies for token in reply["token_ids"]]
            samples.append({"number": number, "result": result, "token_ids": token_ids})
    return samples, log


async def test_undisturbed_samples_pass() -> None:
    samples, log = await samples_and_log(Lake())
    assert len(log.calls) == len(log.newest) == 8 * 4
    assert await audit(TASKS, samples, log) == []


@pytest.mark.parametrize(
    ("damage", "words"),
    [
        (lambda samples: samples.pop(5), "0 times"),
        (lambda samples: samples.append(samples[5]), "2 times"),
        (lambda samples: samples[5]["token_ids"].pop(), "token_ids"),
        (lambda samples: samples[5]["result"].update(reward=2.0), "reward"),
    ],
)
async def test_a_lost_doubled_or_wrong_sample_is_named(damage: Callable, words: str) -> None:
    samples, log = await samples_and_log(Lake())
    damage(samples)
    [problem] = await audit(TASKS, samples, log)
    assert problem.startswith("Rollout 5 ")
    assert words in problem


async def test_a_tool_call_that_was_applied_twice_is_found() -> None:
    class Doubling(Lake):
        has_doubled = False

        def apply(self, operation: str, *request: Any) -> dict[str, Any]:
            if operation == "step" and not self.has_doubled:
                self.has_doubled = True
                super().apply(operation, *request)
            return super().apply(operation, *request)

    [problem] = await audit(TASKS, *await samples_and_log(Doubling()))
    assert problem.startswith("Rollout 0 ")
