"""The simulated user code: agent loops, a tool, and a program with its sandbox.

Every rollout returns the tokens that it received and the successive states of its tool or files.
"""

from __future__ import annotations

import asyncio
import contextlib
import json

import httpx
from starlette.responses import JSONResponse

from quiesce.checks.in_process import InProcess, read_body
from quiesce.participants.gym.protocol import wire
from quiesce.sandbox import Exit, State
from tests.simulation.story import Story

TOOL_S = 1.0
CHAT = "/v1/chat/completions"


def result_of(tokens, states):
    return {"reward": sum(tokens) % 97 / 97, "tokens": tokens, "states": states}


async def ask_model(http, url, task, branch, tokens) -> int:
    messages = [{"role": "user", "content": json.dumps([task["prompt"], branch])}]
    for token in tokens:
        messages += [{"role": "assistant", "content": str(token)}, {"role": "user", "content": "."}]
    is_streamed = task["style"] == "stream"
    response = await http.post(url, json={"messages": messages, "stream": is_streamed})
    if not is_streamed:
        return int(response.raise_for_status().json()["choices"][0]["message"]["content"])
    events = [line[5:] for line in response.raise_for_status().text.split("\n") if "{" in line]
    return int("".join(json.loads(it)["choices"][0]["delta"].get("content", "") for it in events))


async def agent(task, http):
    async def tool(route, body):
        return (await http.post(f"http://tools{route}", json=body)).raise_for_status().json()

    if task["is_bad"]:
        raise KeyError("this prompt lacks a field")
    tokens, states, width = [], [], 2 if task["style"] == "parallel" else 1
    for _ in range(task["turns"]):
        branches = [[task["generation"], number] for number in range(width)]
        asking = [ask_model(http, f"http://policy{CHAT}", task, it, tokens) for it in branches]
        new = await asyncio.gather(*asking)
        states += await asyncio.gather(*(tool("/add", [task["prompt"], it]) for it in new))
        tokens = tokens + new
    return result_of(tokens, [*states, await tool("/look", [])])


class Tool:
    """A session is the list of the tokens that were added to it. The tool is its own codec."""

    def __init__(self, story: Story, delays_s: list[float]) -> None:
        self.sessions, self.slow_calls = {}, 0
        self._story, self._delays_s = story, delays_s

    async def app(self, scope, receive, send):
        name, body = (
            dict(scope["headers"])[wire.ROLLOUT.encode()].decode(),
            await read_body(receive),
        )
        if scope["path"] == "/add":
            prompt, token = json.loads(body)
            await self._work(prompt, len(self.sessions.get(name, ())))
            if token in self.sessions.setdefault(name, []):
                self._story.fail("a tool call had its effect twice", f"{name}: {token}")
            self.sessions[name].append(token)
        await JSONResponse(self.sessions.get(name, []))(scope, receive, send)

    async def _work(self, *key) -> None:
        if self._delays_s:
            self.slow_calls += 1
            try:
                await asyncio.sleep(self._delays_s.pop())
            finally:
                self.slow_calls -= 1
        await asyncio.sleep(self._story.duration_s(TOOL_S, "tool", *key))

    def export_session(self, name):
        return list(self.sessions.get(name, ()))

    def import_session(self, name, state):
        self.sessions[name] = list(state)

    def drop_session(self, name):
        self.sessions.pop(name, None)


FIELDS = ("prompt", "generation", "turns")
COMMAND = ["agent", *(f"{{{name}}}" for name in FIELDS)]
GATEWAYS = {}  # This maps each gateway's URL to its app.


@contextlib.asynccontextmanager
async def serving_in_memory(app, *_):
    """Replace the socket of a program server's gateway, because sockets need real time."""
    GATEWAYS[url := f"http://gateway{len(GATEWAYS)}"] = app
    yield url


class Program:
    """A coding agent that appends each token to its only file."""

    records_commands = True

    def __init__(self, launch, file: list[int]) -> None:
        self.file, self._tokens = file, []
        task = dict(zip(FIELDS, map(int, launch.command[1:]), strict=True)) | {"style": "program"}
        self.task = asyncio.create_task(self._main(task, launch.door))

    async def _main(self, task, url) -> None:
        transport = InProcess(GATEWAYS[url.rpartition("/")[0]])
        async with httpx.AsyncClient(transport=transport, timeout=None) as http:
            for _ in range(task["turns"]):
                token = await ask_model(http, url + CHAT, task, task["generation"], self._tokens)
                await asyncio.sleep(TOOL_S / 2)
                self._tokens, self.file = [*self._tokens, token], [*self.file, token]

    async def wait(self):
        try:
            await asyncio.shield(self.task)
        except httpx.HTTPError as error:
            return Exit(1, repr(error))
        return Exit(0, "")

    async def run(self, _):
        return Exit(0, json.dumps(result_of(self._tokens, [self.file])))


async def reward_of(finished):
    return json.loads((await finished.run(["score"])).output)


class Sandbox:
    """A fake sandbox whose calls take a short time, like those of a remote sandbox."""

    def __init__(self) -> None:
        self.programs: dict[str, Program] = {}

    async def start(self, launch, state, _):
        await asyncio.sleep(0.01)
        self.programs[launch.name] = Program(launch, list(state.value) if state else [])
        return self.programs[launch.name]

    async def save(self, name, _):
        await asyncio.sleep(0.01)
        return State(list(self.programs[name].file), external=False)

    async def put(self, name, state, _):
        await asyncio.sleep(0.01)
        self.programs[name].file = list(state.value)

    async def stop(self, name):
        if (program := self.programs.pop(name, None)) is not None:
            program.task.cancel()
            await asyncio.gather(program.task, return_exceptions=True)

    async def forget(self, _):
        pass
