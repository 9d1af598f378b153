"""A job in simulated processes whose servers can be killed. It counts all work that is done."""

from __future__ import annotations

import asyncio
import collections
import functools
import inspect
import itertools
import json
from pathlib import Path
from typing import Any

import httpx
from attrs import evolve
from starlette.responses import JSONResponse

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.placement import service_of
from tests.gym_world import Counter
from tests.harness import job as base
from tests.harness.job import MODEL_S, ask
from tests.harness.model import MockModel, choice
from tests.harness.processes import disk, run

TURNS, PROMPTS, GROUP = 5, 3, 2
ROLLOUTS = PROMPTS * GROUP
KINDS: dict[str, wire.Kind] = {"agent": "agent", "policy": "policy", "tools": "resource"}
SINGLE = tuple(KINDS)
REPLICAS = tuple(f"{service}/{number}" for service in KINDS for number in range(2))


def simulated(test: Any) -> Any:
    """Run an async test on virtual time, passing a snapshot root as its first argument."""

    @functools.wraps(test)
    def running(**arguments: Any) -> None:
        with disk() as folder:
            run(test(folder / "root", **arguments), seed=1)

    signature = inspect.signature(test)
    others = list(signature.parameters.values())[1:]
    running.__signature__ = signature.replace(parameters=others)  # type: ignore[attr-defined]
    del running.__wrapped__
    return running


async def play(task: dict[str, Any], http: httpx.AsyncClient) -> dict[str, Any]:
    """Play a rollout whose result changes if any tool call is applied twice or not at all."""
    counts: list[int] = []
    for turn in range(TURNS):
        said = f"{task['say']} {task['generation']} {counts}"
        await ask(http, "http://policy/v1/chat/completions", {"messages": [{"content": said}]})
        added = await ask(http, "http://tools/add", {"n": turn + 1})
        assert await ask(http, "http://tools/look", {}) == added
        counts.append(added["count"])
    return {"reward": 1.0, "counts": counts}


class RecoveryJob(base.InProcessJob):
    """Six rollouts of five turns, on the servers in `names`. It counts the work that is redone."""

    group_size, ahead, loop = GROUP, PROMPTS, staticmethod(play)
    tasks = tuple({"say": f"prompt {number}"} for number in range(PROMPTS))
    config = evolve(base.CONFIG, keep_latest=1)

    def __init__(self, root: Path, names: tuple[str, ...] = SINGLE, **settings: Any) -> None:
        servers = {name: KINDS.get(service_of(name), "agent") for name in names}
        super().__init__(root, (servers,), **{"reads": ["/look"]} | settings)

    @property
    def generations(self) -> collections.Counter[str]:
        """How often the model has received each prompt."""
        return collections.Counter(self.model.prompts)

    async def results(self) -> list[Any]:
        """Wait for the job to end, check for one training row per rollout, and return the results.

        Each training row is made of one token-capture row per turn.
        """
        await self.ended()
        assert self.trainer.rl.conservation()["buffered"] == PROMPTS
        rows = await self.trainer.rows()
        assert len(rows) == ROLLOUTS
        return [json.loads(row["result"]) for row in rows.values()]

    async def finish(self) -> None:
        """Run to the end, and check that nothing was lost, duplicated or started over."""
        counts = [(turn + 1) * (turn + 2) // 2 for turn in range(TURNS)]
        assert [result["counts"] for result in await self.results()] == [counts] * ROLLOUTS
        assert self.start_overs() == []

    @property
    def redone(self) -> tuple[int, int]:
        """The number of generations and of tool effects beyond those of a job without failures."""
        return self.generations.total() - ROLLOUTS * TURNS, len(self.effects) - ROLLOUTS * TURNS


async def generate(http: httpx.AsyncClient, said: object) -> str:
    asked = {"messages": [{"content": str(said)}]}
    reply = await ask(http, "http://policy/v1/chat/completions", asked)
    return reply["choices"][0]["message"]["content"]


class Long(RecoveryJob):
    """A job whose rollouts are long enough to outlast an outage or two."""

    tasks, turns = RecoveryJob.tasks[:1], 20

    async def loop(self, task: dict[str, Any], http: httpx.AsyncClient) -> dict[str, Any]:
        for turn in range(1, self.turns + 1):
            await generate(http, turn)
            assert (await ask(http, "http://tools/add", {"n": 1}))["count"] == turn
        return {"reward": 1.0}

    async def finish(self) -> None:
        await self.ended()
        rollouts = len(self.tasks) * self.group_size
        assert (len(await self.trainer.rows()), self.start_overs()) == (rollouts, [])


class Transcript(Counter):
    """A tool that responds with all words that its session has received.

    Each word carries the mark of the process that received it.
    """

    mark = 0

    async def add(self, request: Any) -> JSONResponse:
        name, word = request.headers[wire.ROLLOUT], (await request.json())["n"]
        await asyncio.sleep(1.0)
        self.counts[name] = [*(self.counts.get(name) or ()), f"{word}@{self.mark}"]
        return JSONResponse({"count": self.counts[name]})


class Sampling(Long):
    """A job whose model never gives the same reply twice.

    width: The number of turns that a rollout plays concurrently.
    marked: Whether each tool server process gives different responses.
    """

    turns, width, marked = 7, 1, False

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._numbers = itertools.count(1)
        model = MockModel(self._sample, delay_s=MODEL_S)
        super().__init__(*arguments, **{"model": model} | options)

    def environment(self) -> Transcript:
        tools = Transcript()
        tools.mark = next(self._numbers) * self.marked
        return tools

    def prompt(self, turn: object, answers: list[Any]) -> object:
        return turn, answers[-1:]

    def _sample(self, _: Any) -> dict[str, Any]:
        token = next(self._numbers)
        return choice(str(token), token)

    async def loop(self, task: dict[str, Any], http: httpx.AsyncClient) -> dict[str, Any]:
        tokens, answers = [], []

        async def turn(*which: int) -> None:
            tokens.append(token := int(await generate(http, self.prompt(which, answers))))
            answers.append((await ask(http, "http://tools/add", {"n": token}))["count"])

        for number in range(self.turns):
            await asyncio.gather(*(turn(number, lane) for lane in range(self.width)))
        return {"reward": 1.0, "tokens": tokens, "answers": answers}

    async def finish(self) -> None:
        """Also check that each training row has exactly the tokens that its loop received.

        The tool responses must come from one session, which received each token once.
        """
        await super().finish()
        for row in (await self.trainer.rows()).values():
            result = json.loads(row["result"])
            tokens, answers = sorted(result["tokens"]), sorted(result["answers"], key=len)
            assert sorted(row["token_ids"]) == tokens
            assert answers == [answers[-1][: length + 1] for length in range(len(tokens))]
            assert sorted(int(word.partition("@")[0]) for word in answers[-1]) == tokens
