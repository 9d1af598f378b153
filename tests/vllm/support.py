"""Helpers that play single model calls on a real vLLM and intervene during generation."""

import asyncio
import contextlib
import json
import os
import re
import signal

import pytest

from quiesce import Config, Engine, FolderStore
from quiesce.checks.in_process import ByHost
from quiesce.controller import MemoryDataPlane
from quiesce.gym import AgentServer, Gym, GymCoordinator, GymServer, PolicyServer
from quiesce.models.apis import sse
from quiesce.rollouts import Runner
from tests.jobs.support import descendants, python, wait_until_gone
from tests.model_servers.servers import MODEL

LIMIT_S, TOKEN = 600.0, "token"
LONG = 600  # A reply of this many tokens is still being generated when the test intervenes.
TOLERANCE = 1e-4  # Logprobs may differ by this much, because a prefix is computed in one batch.
MESSAGES = [{"role": "user", "content": "Count with me. " * 80}]  # It fills several cache blocks.


async def post(client, path, **body):
    return (await client.post(path, json=body)).raise_for_status()


async def direct(worker, body):
    """Return the choice that vLLM gives without quiesce."""
    reply = await post(worker, "/v1/chat/completions", **body, logprobs=True, return_token_ids=True)
    return reply.json()["choices"][0]


def logprobs_of(choice):
    return [token["logprob"] for token in choice["logprobs"]["content"]]


def assert_same_tokens(row, choice):
    assert list(row["token_ids"]) == choice["token_ids"]
    assert list(row["logprobs"]) == pytest.approx(logprobs_of(choice), abs=TOLERANCE)


async def load(client, folder):
    kwargs = {"weights_path": str(folder)}
    await post(client, "/collective_rpc", method="reload_weights", kwargs=kwargs)


async def read_metrics(client, *names):
    metrics = (await client.get("/metrics")).text
    return [float(re.search(rf"(?m)^vllm:{name}{{\S* (.*)", metrics)[1]) for name in names]


async def generated_tokens(client):
    [total] = await read_metrics(client, "generation_tokens_total")
    return total


async def one_call(task, http):
    body = {"model": MODEL, "temperature": 0, **task["body"]}
    reply = (await http.post(f"http://policy{task['path']}", json=body)).raise_for_status()
    if body.get("stream"):
        return list(map(sse.data_of, sse.split_events(reply.content)))
    return reply.json()


@contextlib.asynccontextmanager
async def job(root, upstream, **options):
    """Yield an engine, a function that plays one model call, and the policy server's counts."""
    plane = MemoryDataPlane()
    urls = upstream if isinstance(upstream, list) else str(upstream)
    policy = PolicyServer("policy", urls, plane, root, TOKEN, **options)
    network = ByHost({"policy": policy.app})
    agent = AgentServer(
        "agent", one_call, {"policy": "http://policy"}, root, TOKEN, run_token=TOKEN, inner=network
    )
    listed = [GymServer(name, name, f"http://{name}") for name in ("agent", "policy")]
    hosts = ByHost({"agent": agent.app, "policy": policy.app})
    actor = GymCoordinator(listed, TOKEN, run_token=TOKEN, transport=hosts)
    engine = Engine(Config(), FolderStore(root), [Gym([actor])])
    await engine.restore(if_none="start")
    runner = Runner(actor, plane, incarnation=engine.store.incarnation)

    async def play(body, path="/v1/chat/completions"):
        history = await runner.run({"path": path, "body": body})
        assert history.error is None
        [row] = history.rows.values()
        return history.result, row

    try:
        yield engine, play, policy._capture.counts
    finally:
        await engine.close()
        await actor.close()
        await policy.aclose()


async def in_mid_generation(worker, playing, tokens=2):
    before, task = await generated_tokens(worker), asyncio.create_task(playing)
    await until_generated(worker, before + tokens)
    return task


async def until_generated(worker, total):
    while await generated_tokens(worker) < total:  # noqa: ASYNC110
        await asyncio.sleep(0.05)


def trainer(folder, worker, body, **options):
    url, arguments = str(worker.base_url).rstrip("/"), map(json.dumps, (body, options))
    return python("-m", "tests.vllm.trainer", url, *arguments, cwd=folder)


def kill_job(process):
    """Send SIGKILL to a trainer and to all of its servers."""
    pids = [process.pid, *descendants(process.pid)]
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    wait_until_gone(pids)
