"""A job in simulated processes whose servers can be killed. It counts all work that is done."""

from __future__ import annotations

import asyncio
import collections
import functools
import inspect
import itertools
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx
from attrs import evolve
from starlette.responses import JSONResponse

from quiesce._servers.resource.server import ResourceServer
from quiesce.fsm.ports.outcome import Saved
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.placement import service_of
from tests.gym_world import TOKEN, Counter
from tests.harness import job as base
from tests.harness.job import MODEL, MODEL_S, agent_server, ask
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
    """A job that records its work, so that tests can tell how much was redone.

    effects: The tool calls that were applied, by any process.
    generations: How often the model received each prompt.
    """

    group_size, ahead, loop = GROUP, PROMPTS, staticmethod(play)
    tasks = tuple({"say": f"prompt {number}"} for number in range(PROMPTS))
    config = evolve(base.CONFIG, keep_latest=1)
    environment: type[Counter] = Counter

    def __init__(
        self, root: Path, names: tuple[str, ...] = SINGLE, *, agent: Any = None, **tools: Any
    ) -> None:
        self.effects: list[str] = []
        self.generations = collections.Counter[str]()
        self._agent, self._tools = agent or {}, tools
        super().__init__(root, ({name: KINDS.get(service_of(name), "agent") for name in names},))

    def _app(self, name: str) -> Any:
        app = super()._app(name)

        async def counted(scope: Any, receive: Any, send: Any) -> None:
            message = await receive()
            self.generations[json.loads(message["body"])["messages"][0]["content"]] += 1

            async def again() -> Any:
                return message

            await app(scope, again, send)

        return counted if name == MODEL else app

    def _server(self, kind: wire.Kind, name: str, neighbours: base.Servers) -> Any:
        if kind == "policy":
            return super()._server(kind, name, neighbours)
        if kind == "resource":
            counter = self.environment()
            counter.applied = self.effects
            options = {"codec": counter, "reads": ["/look"], **self._tools}
            return ResourceServer(name, counter.app, root=self.root, token=TOKEN, **options)
        return agent_server(name, self.loop, neighbours, self.root, self.network, **self._agent)

    async def begin(self, *, save_after: int | None = 2, then: float = 1) -> None:
        """Play `save_after` turns, save, and continue for about `then` more generations.

        With `save_after=None`, no snapshot is taken.
        """
        await self.start_trainer().restore()
        await asyncio.sleep(((save_after or 1) - 0.5) * MODEL_S)
        if save_after is not None:
            await self.save()
        await asyncio.sleep((then + 0.5) * MODEL_S if save_after else then * MODEL_S)

    async def save(self) -> Saved:
        outcome = await self.trainer.does(self.trainer.engine.save())
        assert isinstance(outcome, Saved), outcome
        return outcome

    def configured(self, **keys: Any) -> Any:
        return evolve(self.config, **keys)

    async def crash(self) -> Any:
        """Kill and restart all processes, then restore."""
        self.trainer.process.kill()
        for name in self.network.hosts:
            self.replace(name)
        return await self.start_trainer().restore()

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

    def start_overs(self) -> list[str]:
        return [entry.reason for entry in self.trainer.rl.ledger.entries() if entry.lineage]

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
        assert (len(await self.trainer.rows()), self.start_overs()) == (self.group_size, [])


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
        super().__init__(*arguments, **options)

    def environment(self) -> Transcript:
        tools = Transcript()
        tools.mark = next(self._numbers) * self.marked
        return tools

    def prompt(self, turn: object, answers: list[Any]) -> object:
        return turn, answers[-1:]

    def _app(self, name: str) -> Any:
        return self._model if name == MODEL else super()._app(name)

    async def _model(self, scope: Any, receive: Any, send: Any) -> None:
        token = next(self._numbers)
        await asyncio.sleep(MODEL_S)
        logprobs = {"content": [{"token": f"token_id:{token}", "logprob": -0.5}]}
        choice = {"message": {"content": str(token)}, "logprobs": logprobs}
        await JSONResponse({"choices": [choice]})(scope, receive, send)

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
