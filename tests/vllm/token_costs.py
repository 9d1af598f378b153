"""Measures what interruptions cost with and without token mode (make bench-token-mode)."""

import asyncio
import functools
import os
import tempfile
from pathlib import Path

import httpx
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from quiesce import Job
from quiesce.models.apis import sse
from tests.jobs.model import served
from tests.jobs.support import descendants, finish
from tests.model_servers.servers import MODEL, Servers
from tests.vllm.support import (
    MESSAGES,
    generated_tokens,
    in_mid_generation,
    kill_job,
    trainer,
    until_generated,
)
from tests.vllm.trainer import one_reply

ROLLOUTS, LENGTH = 8, 500
STREAMS, TOKENS_PER_S = 64, 100  # This is the load for measuring CPU time.
MODES = "auto", "off"
TOTAL = ROLLOUTS * LENGTH
BODY = {
    "model": MODEL, "messages": MESSAGES, "max_tokens": LENGTH, "temperature": 0,
    "ignore_eos": True, "stream": True,
}  # fmt: skip


def job_on(folder, url, **options):
    """Return a job and its tasks."""
    url = str(url).rstrip("/")
    return Job(folder, agent=one_reply, model=url, **options), [{"url": url, "body": BODY}]


async def sigkill(folder, worker, options):
    before = await generated_tokens(worker)
    with trainer(folder, worker, BODY, **options) as process:
        await until_generated(worker, before + TOTAL / 2)
        kill_job(process)
    with trainer(folder, worker, BODY, **options) as process:
        status, _, log = finish(process)
    assert status == 0, log


async def aborting_update(folder, worker, options):
    job, tasks = job_on(folder, worker.base_url, **options)
    async with job:
        playing = await in_mid_generation(worker, job.play(1, tasks), TOTAL / 2)
        async with job.new_weights(step=0, generations="abort") as pause:
            pass
        await playing
    print(f"  the pause took {pause.outcome.pause_s:.2f} s")


def policy_cpu_s():
    [pid] = [pid for pid, name in descendants(os.getpid()).items() if name == "policy/0"]
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def playback_of(url):
    """Return an app that repeats vLLM's responses at the pace of a GPU."""

    @functools.cache
    def recorded(method, path, body):
        headers = {"content-type": "application/json"}
        return httpx.request(method, url + path, content=body, headers=headers, timeout=None)

    async def paced(body):
        events = list(sse.split_events(body))
        for event in events:
            yield event
            await asyncio.sleep(LENGTH / TOKENS_PER_S / len(events))

    async def app(scope, receive, send):
        real = recorded(scope["method"], scope["path"], await Request(scope, receive).body())
        if sse.is_stream(real.headers):
            response = StreamingResponse(paced(real.content), media_type="text/event-stream")
        else:
            response = Response(real.content, real.status_code, media_type="application/json")
        await response(scope, receive, send)

    return app


async def measure_cpu(folder, url):
    """Periodic saves are off, because their cost depends on time and not on tokens."""
    with served(playback_of(url)) as playback:
        for mode in MODES:
            job, tasks = job_on(
                tempfile.mkdtemp(dir=folder), playback, policy_options={"token_mode": mode},
                group_size=STREAMS, config={"snapshot_attempt_interval_s": 3600},
            )  # fmt: skip
            async with job:
                await job.evaluate(tasks)  # This records the responses.
                before_s = policy_cpu_s()
                await job.play(1, tasks)
                cpu_us = (policy_cpu_s() - before_s) * 1e6 / (STREAMS * LENGTH)
            print(f"token_mode={mode}: {cpu_us:.0f} us of policy server CPU per token")


async def main(folder, url):
    await measure_cpu(folder, url)
    async with httpx.AsyncClient(base_url=url, timeout=None) as worker:
        for case in (sigkill, aborting_update):
            for mode in MODES:
                print(f"{case.__name__}, token_mode={mode}")
                options = {"group_size": ROLLOUTS, "policy_options": {"token_mode": mode}}
                before = await generated_tokens(worker)
                await case(tempfile.mkdtemp(dir=folder), worker, options)
                redone = await generated_tokens(worker) - before - TOTAL
                print(f"  {redone / ROLLOUTS:.0f} tokens redone per reply", flush=True)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, Servers(Path(scratch), LENGTH) as servers:
        asyncio.run(main(scratch, servers.url("worker0")))
