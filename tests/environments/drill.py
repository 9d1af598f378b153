"""Kills a job at chosen turns, and compares its samples with those of an undisturbed job.

As `python -m tests.environments.drill URL OPTIONS`, it is the trainer of that job.
"""

import asyncio
import contextlib
import json
import os
import signal
import sys
from collections import Counter

from starlette.applications import Starlette
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

import quiesce
from quiesce.models.apis.scripted import response_to
from tests.fresh import REPOSITORY
from tests.jobs.model import served, wait_until
from tests.jobs.support import descendants, finish, python, saved_turns, wait_until_gone
from tests.provenance import without_provenance

EXAMPLES = REPOSITORY / "examples"
PLAIN = """
import asyncio, json, pkgutil, sys

job = json.loads(sys.argv[1])
results = map(pkgutil.resolve_name(job["agent"]), job["tasks"])
print(json.dumps([asyncio.run(each) if asyncio.iscoroutine(each) else each for each in results]))
"""


class TurnModel:
    """A model that picks its reply by the conversation's turn number, and can block at one turn."""

    def __init__(self, replies):
        self.replies, self.held_turn, self.held, self.answered = replies, None, 0, Counter()
        listing = Route("/v1/models", lambda _: JSONResponse({"data": [{"id": "scripted"}]}))
        paths = ("/v1/chat/completions", "/v1/messages")
        chats = [Route(path, self._chat, methods=["POST"]) for path in paths]
        self.app = Starlette(routes=[listing, *chats])

    async def _chat(self, request):
        body = await request.json()
        turn = sum(message["role"] == "assistant" for message in body["messages"])
        if turn == self.held_turn:
            self.held += 1
            await request.receive()  # Block until the caller is killed.
            return Response(status_code=499)
        self.answered[json.dumps(body, sort_keys=True)] += 1
        reply = response_to(request.url.path, body, self.replies[turn], turn + 1)
        return Response(reply.content, media_type=reply.headers["content-type"])


def drill(folder, replies, *, kills, path, kind="job", marks=(), **job):
    """Return the results of a job that was killed after each number of turns in `kills`.

    `job` has its `agent`, its `tasks` and any `tools`. They are imported from the folder `path`.
    `marks` are the columns that the kills must set in the results of `quiesce run`.
    """
    env = {"PYTHONPATH": f"{REPOSITORY}:{path}"}
    rows, calls = _play(folder / "undisturbed", TurnModel(replies), (), kind, env=env, job=job)
    expected = [row | dict.fromkeys(marks, True) for row in rows], calls
    samples, requests = _play(folder / "killed", TurnModel(replies), kills, kind, env=env, job=job)
    # Equal counts of requests also show that no saved turn was generated again.
    assert (samples, requests) == expected
    assert len(samples) == len(job["tasks"])
    return [json.loads(sample["result"]) for sample in samples]


def drill_against_plain_python(folder, replies, *, kills, path, kind, **job):
    """Like `drill`, but compare with the agent's results and number of calls without quiesce."""
    env = {"PYTHONPATH": f"{REPOSITORY}:{path}", "TMPDIR": str(folder)}
    model = TurnModel(replies)
    with served(model.app) as url:
        plain_env = env | {"OPENAI_BASE_URL": f"{url}/v1"}
        with python("-c", PLAIN, json.dumps(job), cwd=folder, env=plain_env) as process:
            code, out, err = finish(process)
    assert code == 0, err
    samples, requests = _play(
        folder / "killed", TurnModel(replies), kills, kind, env=env, job=job, may_warn=True
    )
    results = [json.loads(sample["result"]) for sample in samples]
    assert results == json.loads(out.splitlines()[-1])
    assert requests.total() == model.answered.total() == sum(row["turns"] for row in samples)
    return results


def _play(folder, model, kills, kind, *, env, job, may_warn=False):
    folder.mkdir()
    with served(model.app) as url:
        env = env | {"OPENAI_BASE_URL": f"{url}/v1"}
        command = ["-m", __name__, url, json.dumps(job)]
        if kind == "run":
            (folder / "tasks.json").write_text(json.dumps(job["tasks"]))
            command = ["-m", "quiesce", "run", "tasks.json", "--out=run", f"--model={url}/v1"]
            command += [f"--agent={job['agent']}"]
            command += [f"--tool={name}={app}" for name, app in job.get("tools", {}).items()]
        for turn in (*kills, None):
            model.held_turn, model.held = turn, 0
            with python(*command, cwd=folder, env=env) as process:
                if turn is not None:
                    turns = [turn] * len(job["tasks"])
                    _kill_when_saved(process, model, folder / "run", turns)
                code, out, err = finish(process)
            assert code == (0 if turn is None else -signal.SIGKILL), err
            assert may_warn or "starts over" not in err
    lines = (folder / "run/results.jsonl").read_text() if kind == "run" else out
    rows = [json.loads(line) for line in lines.splitlines() if line.startswith('{"')]
    return sorted(map(without_provenance, rows), key=lambda row: row["id"]), model.answered


def _kill_when_saved(process, model, root, turns):
    def is_saved():
        return model.held >= len(turns) and saved_turns(root) == turns

    wait_until(lambda: process.poll() is not None or is_saved())
    others = descendants(process.pid)
    process.kill()
    for pid in others:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    wait_until_gone(others)


async def _train(url, agent, tasks, tools=()):
    options = {"config": {"snapshot_attempt_interval_s": 0.3}, "group_size": 1}
    async with quiesce.Job("run", agent=agent, model=url, tools=dict(tools), **options) as job:
        for [rollout] in await job.play(1, tasks):
            assert rollout.trajectories
            sample = {
                "id": rollout.id,
                "result": json.dumps(rollout.result),
                "turns": rollout.turns,
            }
            print(json.dumps(sample | {"tokens": repr(rollout.trajectories)}))


if __name__ == "__main__":
    asyncio.run(_train(sys.argv[1], **json.loads(sys.argv[2])))
