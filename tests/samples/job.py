"""A job in simulated processes, on model servers whose tokens show which weights generated them."""

from __future__ import annotations

import asyncio
import contextlib
import itertools

from attrs import evolve
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from quiesce.controller import trajectories
from tests.branches import job as branches
from tests.harness.job import ask
from tests.harness.network import Host
from tests.harness.processes import Process

CHAT = "http://policy/v1/chat/completions"
TOKENS, TURN_S, TURNS = 10, 11, 4


class ModelServer:
    """A fake model server with vLLM's routes that generates one token per second.

    Each token's id is the version of the weights that generated it.

    reports_versions: Whether it reports the versions of its tokens, as SGLang does.
    stale: Whether its cache holds prefixes that other weights computed.
    """

    def __init__(self):
        self.weights, self.reports_versions, self.models = 0, False, ["base"]
        self.running, self._aborts, self._cached = asyncio.Event(), 0, set()
        self.running.set()
        self.requests, self.routes, self.missing_routes = [], [], set()

    @property
    def stale(self):
        return bool(self._cached - {self.weights})

    def abort(self):
        self._aborts += 1

    async def app(self, scope, receive, send):
        request = Request(scope, receive)
        path = request.url.path
        self.routes.append(path)
        if path in ("/v1/chat/completions", "/v1/messages"):
            answer = await self._generate(await request.json(), path)
        else:
            answer = None if path in self.missing_routes else self._administer(path)
        response = Response(status_code=404) if answer is None else JSONResponse(answer)
        await response(scope, receive, send)

    def _administer(self, path):
        if path in ("/pause", "/resume"):
            self.running.clear() if path == "/pause" else self.running.set()
        elif path == "/reset_prefix_cache":
            self._cached.clear()
        elif path == "/is_paused":
            return {"is_paused": not self.running.is_set()}
        elif path == "/v1/models":
            return {"data": [{"id": name, "owned_by": "vllm"} for name in self.models]}
        else:
            return None
        return {"success": True}

    async def _generate(self, request, path):
        self.requests.append(request)
        aborts, ids = self._aborts, []
        while len(ids) < TOKENS and aborts == self._aborts:
            await asyncio.sleep(1)
            if self.running.is_set():
                ids.append(self.weights)
                self._cached.add(self.weights)
        text, prompt = "x" * len(ids), request["messages"][0]["content"]
        tokens = {"token_ids": ids, "logprobs": [-0.5] * len(ids), "prompt_token_ids": prompt}
        if path == "/v1/messages":  # Like SGLang, do not report an abort on this route.
            return {"content": [{"text": text}], "stop_reason": "end_turn", **tokens}
        if self.reports_versions:
            tokens["weight_versions"] = spans_of(ids)
        reason = "stop" if len(ids) == TOKENS else "abort"
        return {"choices": [{"message": {"content": text}, "finish_reason": reason, **tokens}]}


def spans_of(versions):
    spans, start = [], 0
    for version, same in itertools.groupby(versions):
        end = start + len(list(same))
        spans.append({"version": str(version), "start": start, "end": end})
        start = end
    return spans


class VersionedJob(branches.ForkableJob):
    """A job with one rollout of TURNS turns."""

    config = evolve(branches.ForkableJob.config, prepare_timeout_s=60, drain="none")
    group_size, url = 1, CHAT

    def __init__(self, root, *names, **settings):
        super().__init__(root, *names, **{"model": ModelServer()} | settings)

    def serve(self, name, app):
        self.network.hosts[name] = Host(Process(name), app)

    async def loop(self, task, http):
        """Play a rollout whose reward is 0 if any reply is truncated."""
        reward = 1.0
        for turn in range(TURNS):
            reply = await ask(http, self.url, {"model": "base", "messages": [{"content": [turn]}]})
            reward *= "x" * TOKENS in str(reply)
            await ask(http, "http://tools/add", {"n": 1})
        return {"reward": reward}

    async def until_turn(self, turns):
        """Start the job, and return in the middle of the generation that follows `turns` turns."""
        await self.start_trainer().restore()
        await asyncio.sleep(turns * TURN_S + TOKENS / 2)

    @contextlib.asynccontextmanager
    async def paused(self, **options):
        """Run the block inside a pause of the trainer's process."""
        entered, leave = asyncio.get_running_loop().create_future(), asyncio.Event()

        async def pause():
            async with self.trainer.engine.paused("weights", **options) as held:
                entered.set_result(held)
                await leave.wait()

        process = self.trainer.process
        pausing = process.start(pause())
        await asyncio.wait([entered, pausing], return_when=asyncio.FIRST_COMPLETED)
        if pausing.done():
            pausing.result()
        yield entered.result()
        leave.set()
        if process.state != "dead":
            await self.trainer.does(pausing)

    async def update(self, version, **options):
        async with self.paused(**options) as held:
            self.model.weights = version
            await asyncio.sleep(3)
            await self.trainer.does(held.set_policy_version(version))

    async def row(self):
        """Return the training row at the end, after checking that no label in it is wrong."""
        await self.ended()
        rl, step = self.trainer.rl, self.trainer.rl.step + 1
        await self.trainer.does(rl.claim(step, 1))
        [row] = (await self.trainer.does(rl.rows(step))).values()
        for sequence in trajectories(row):
            for token, label in zip(sequence.completion_ids, sequence.policy_versions, strict=True):
                assert label in (token, -1), row
        assert row["reward"] == 1
        return row
