"""A test harness for a program server with a real gateway, engine and store.

Its programs are coroutines in the test process, and their files are a dict.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections import defaultdict

import httpx
import pytest

from quiesce import Config, Engine, FolderStore, Refused, Saved
from quiesce.checks.in_process import ByHost, InProcess
from quiesce.checks.loop_check.model import ScriptedModel, numbered
from quiesce.controller import DataPlanePart, MemoryDataPlane
from quiesce.gym import Gym, GymCoordinator, GymServer, PolicyServer, RunRequest
from quiesce.models.apis.api import ToolCall
from quiesce.participants.gym.protocol import placement
from quiesce.sandbox import Exit, State
from quiesce.sandboxes.program.server import ProgramServerCore, ProgramSettings

TOKEN, ROLLOUT = "secret", "p0_g0"
TOOLS = [{"type": "function", "function": {"name": "bash"}}]


async def until(condition):
    """Poll in real time, which threads and sockets need. The test's timeout bounds the wait."""
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.002)


class Box:
    """One sandbox, as its program sees it."""

    records_commands = True

    def __init__(self, sandbox, launch, files):
        self.sandbox, self.launch, self.files = sandbox, launch, files
        self.start = len(sandbox.boxes)  # The first sandbox to start gets 0.
        self.http = httpx.AsyncClient(base_url=launch.door, timeout=None, verify=False)
        self.main = asyncio.create_task(sandbox.program(self))

    async def wait(self):
        ended = await asyncio.shield(self.main)
        return Exit(ended if isinstance(ended, int) else 0, "what it printed")

    async def run(self, command):
        return Exit(0, json.dumps(command))

    async def ask(self, messages, tools=TOOLS):
        """Call the model, append its reply to `messages`, and return its tool call id or None."""
        body = {"model": "m", "messages": messages, "tools": tools}
        answer = await self.http.post("/v1/chat/completions", json=body)
        messages.append(message := answer.raise_for_status().json()["choices"][0]["message"])
        return message["tool_calls"][0]["id"] if "tool_calls" in message else None

    async def sh(self, command, work=None):
        """Run a command through the gateway, as the sandbox's stand-in shell does.

        The command appends itself to the file `log`, and prints how many commands have really run.
        `work` is awaited while the command runs.
        """
        asked = await self.http.post("/commands", content=f"-c\0{command}")
        if asked.status_code == 200:
            return asked.text
        url = httpx.URL(self.launch.door + asked.raise_for_status().text)
        reader, writer = await asyncio.open_connection(url.host, url.port)
        with contextlib.closing(writer):
            head = "transfer-encoding: chunked\r\nexpect: 100-continue\r\nhost: door"
            writer.write(f"POST {url.path} HTTP/1.1\r\n{head}\r\n\r\n".encode())
            await reader.readuntil(b"\r\n\r\n")
            self.sandbox.ran.append(command)
            self.files["log"] = f"{self.files.get('log', '')}{command};"
            printed = (work and await work()) or f"#{len(self.sandbox.ran)}"
            writer.write(f"{len(printed):x}\r\n{printed}\r\n0\r\n\r\n".encode())
            await reader.readuntil(b"\r\n\r\n")
        return printed

    async def talk(self, prompt="fix it", tool=None, tools=TOOLS):
        """Play a conversation to its end. Each turn awaits `tool(turn)`, or else runs a command."""
        messages = [{"role": "user", "content": prompt}]
        while call := await self.ask(messages, tools):
            turn = json.loads(messages[-1]["tool_calls"][0]["function"]["arguments"])["turn"]
            printed = await (tool(turn) if tool else self.sh(f"{prompt} {turn}"))
            messages.append({"role": "tool", "tool_call_id": call, "content": printed})
        return messages


class DictSandbox:
    """A fake sandbox that keeps its files in a dict.

    `ran` lists the commands that really ran. `hook` is awaited with the method's name in `start`,
    `save` and `put`.
    """

    def __init__(self, program=Box.talk, *, external=False):
        self.program, self.external = program, external
        self.boxes, self.running, self.ran = [], {}, []
        self.kept, self.forgotten, self.hook = {}, [], lambda _: asyncio.sleep(0)

    def _files(self, state, contents):
        if self.external:
            return dict(self.kept[state.value])
        return {name: contents.get(digest).decode() for name, digest in state.value.items()}

    async def start(self, launch, state, contents):
        await self.hook("start")
        box = Box(self, launch, {} if state is None else self._files(state, contents))
        self.boxes.append(box)
        self.running[launch.name] = box
        return box

    async def save(self, name, contents):
        files = dict(self.running[name].files)
        await self.hook("save")
        if self.external:
            self.kept[len(self.kept)] = files
            return State(len(self.kept) - 1)
        value = {path: contents.add(text.encode()) for path, text in files.items()}
        return State(value, frozenset(value.values()), external=False)

    async def put(self, name, state, contents):
        await self.hook("put")
        self.running[name].files = self._files(state, contents)

    async def stop(self, name):
        if (box := self.running.pop(name, None)) is not None:
            box.main.cancel()
            await asyncio.gather(box.main, return_exceptions=True)
            await box.http.aclose()

    async def forget(self, states):
        self.forgotten += [state.value for state in states]


class SplittingSandbox(DictSandbox):
    """A DictSandbox that lets a replay show each turn its own files. It has no home folder."""

    async def split(self, name, contents):
        return State({}, external=False), await self.save(name, contents)


class Model:
    """A fake model that calls a tool in each of the first `turns` turns of a conversation.

    `asked` lists every request. `held` maps a prompt and turn to the event that its call waits for.
    """

    def __init__(self, turns):
        self.turns, self.asked, self.held = turns, [], {}
        self.reached, self.instead = defaultdict(asyncio.Event), {}

    async def __call__(self, request, number):
        self.asked.append(request)
        history = request.get("messages") or request.get("input") or [{"content": ""}]
        turn = 1 + sum(m.get("role") == "assistant" or "arguments" in m for m in history)
        at = history[0]["content"], turn
        self.reached[str(at)].set()
        if str(at) in self.held:
            await self.held[str(at)].wait()
        if turn in self.instead:
            return self.instead[turn]
        return (
            ToolCall("bash", turn=turn) if turn <= self.turns and request.get("tools") else "done"
        )

    def hold(self, turn, prompt="fix it"):
        return self.held.setdefault(str((prompt, turn)), asyncio.Event())

    async def until(self, turn, prompt="fix it"):
        await self.reached[str((prompt, turn))].wait()


class ProgramServerHarness:
    """A job from one start to its shutdown.

    With `rows`, snapshots include the token-capture rows. They can then be verified but not
    restored, because there is no controller. `options` are passed to the program servers.
    """

    def __init__(
        self,
        root,
        sandbox,
        *,
        turns=4,
        store=None,
        config=None,
        rows=False,
        agents=("agent",),
        **options,
    ):
        self.root, self.sandbox, self.model = root, sandbox, Model(turns)
        self.store, self.runs = store or FolderStore(root), []
        model = InProcess(ScriptedModel(self.model))
        self.plane = plane = MemoryDataPlane()
        self.policy = policy = PolicyServer(
            "policy",
            "http://model",
            plane,
            root,
            TOKEN,
            inner=model,
            trained_models=options.get("trained_models"),
        )
        options = {"scratch": root.parent / "scratch", "sandbox": sandbox} | options
        command, inner = options.pop("command", ["agent"]), InProcess(numbered(policy.app))
        self.servers = {
            name: ProgramServerCore(
                ProgramSettings(
                    name=name,
                    command=command,
                    servers={"policy": "http://policy"},
                    root=root,
                    token=TOKEN,
                    inner=inner,
                    **options,
                )
            )
            for name in agents
        }
        self.server = self.servers[agents[0]]
        hosts = {f"{at}.gym": one for at, one in enumerate([policy, *self.servers.values()])}
        listed = [GymServer(one.kind, one.name, f"http://{host}") for host, one in hosts.items()]
        network = ByHost({host: server.app for host, server in hosts.items()})
        self.actor = GymCoordinator(
            listed, TOKEN, transport=network, run_token=options.get("run_token")
        )
        parts = [Gym([self.actor]), *[DataPlanePart(plane)] * rows]
        self.engine = Engine(config or Config(drain="none"), self.store, parts)

    async def __aenter__(self):
        self.restored = await self.engine.restore(if_none="start")
        return self

    async def __aexit__(self, *_):
        for server in self.servers.values():
            await server.aclose()
        await asyncio.gather(*self.runs, return_exceptions=True)
        for event in self.model.held.values():
            event.set()
        await self.engine.close()

    def home(self, rollout):
        return self.servers[placement.home(rollout, self.servers)]

    def run(self, rollout=ROLLOUT, task=None, **more):
        """Start the rollout, or continue it if it was restored. `more` goes into the request."""
        server, place = self.home(rollout), {"attempt_index": 0, "expect": "fresh"}
        if (saved := server._rollouts.entries.get(rollout)) is not None:
            last = saved.journal.last_call()
            place = {"attempt_index": saved.run.attempt_index, "expect": "continuation"}
            place["expect_call"] = last and last.call
        request = RunRequest(
            rollout_id=rollout, incarnation=self.store.incarnation, lineage=0, task=task or {},
            **place, **more,
        )  # fmt: skip
        self.runs.append(asyncio.create_task(server.run(request)))
        return self.runs[-1]

    def live(self, rollout=ROLLOUT):
        return self.home(rollout)._rollouts.entries[rollout]

    async def stop_at(self, turn, prompt="fix it", rollout=ROLLOUT):
        """Run until the model call of `turn` is in flight and the sandbox's files are copied."""
        self.model.hold(turn, prompt)
        self.run(rollout)
        await self.model.until(turn, prompt)
        await self.live(rollout).until_copied()

    async def save(self):
        saved = await self.engine.save()
        assert isinstance(saved, Saved), saved
        assert not saved.left_out
        return saved

    async def save_at_each(self, turns):
        """Save during the model call of each of `turns`, and yield the turn after each save."""
        for turn in turns:
            self.model.hold(turn)
        self.run()
        for turn in turns:
            await self.model.until(turn)
            await self.live().until_copied()
            await self.save()
            yield turn
            self.model.hold(turn).set()


async def saved_at(root, sandbox, turn, **options):
    """Run a job, save during the model call of `turn`, and stop. Return the model's requests."""
    async with ProgramServerHarness(root, sandbox, **options) as world:
        await world.stop_at(turn)
        await world.save()
    return world.model.asked


async def starts_over(root, sandbox, why, **options):
    async with ProgramServerHarness(root, sandbox, **options) as world:
        with pytest.raises(Refused, match=why) as refused:
            await world.run()
    assert (refused.value.code, world.server.counts["started_over"]) == ("replay_mismatch", 1)
    assert sandbox.running == {}
    return world
