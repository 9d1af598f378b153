"""OpenEnv's own server and clients, whose sessions live on a WebSocket."""

import asyncio
import importlib

import pytest

from quiesce.gym import ResourceServer
from quiesce.testing import check_loop
from tests.environments.drill import EXAMPLES, drill

pytestmark = [
    pytest.mark.frameworks,
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore"),
]

REPLIES = ["3", "1", "2", "2"]
JOB = {"path": EXAMPLES / "openenv", "agent": "player:play", "tasks": [{"seed": 1}, {"seed": 2}]}


@pytest.fixture(autouse=True)
def example(monkeypatch):
    monkeypatch.syspath_prepend(JOB["path"])
    monkeypatch.setenv("GRADIO_ANALYTICS_ENABLED", "False")
    return importlib.import_module("dice")


def dice(root, token):
    app = importlib.import_module("dice").app
    return ResourceServer("dice", app, mode="replay", root=root, token=token)


def total_without_quiesce(example, seed):
    env = example.Dice()
    env.reset(seed)
    return [env.step(example.Roll(dice=int(reply))) for reply in REPLIES][-1].total


def test_drill(tmp_path, example):
    results = drill(tmp_path, REPLIES, kills=[1, 3], tools={"dice": "dice:app"}, **JOB)
    assert [one["total"] for one in results] == [total_without_quiesce(example, n) for n in (1, 2)]


def test_an_unseeded_episode_continues_at_every_step():
    play = importlib.import_module("player").play
    assert len(check_loop(play, {"seed": None}, model=REPLIES, servers=[dice]).cuts) == 4


def test_the_blocking_client_continues_at_every_step():
    from openai import OpenAI
    from openenv.core import GenericEnvClient

    model = OpenAI(base_url="http://policy/v1", api_key="-")

    def play():
        with GenericEnvClient(base_url="http://dice").sync() as env:
            result = env.reset()
            while not result.done:
                messages = [{"role": "user", "content": str(result.observation)}]
                reply = model.chat.completions.create(model="policy", messages=messages)
                result = env.step({"dice": int(reply.choices[0].message.content)})
            return [result.reward, env.state()]

    async def loop(task, http):
        return await asyncio.to_thread(play)

    assert len(check_loop(loop, model=REPLIES, servers=[dice]).cuts) == 4


@pytest.mark.timeout(120)
def test_a_blocking_call_on_the_event_loop_fails_instead_of_deadlocking():
    from openenv.core import GenericEnvClient

    async def loop(task, http):
        env = GenericEnvClient(base_url="http://dice").sync()
        await asyncio.to_thread(env.reset)
        await http.post("http://policy/v1/completions", json={"prompt": "Roll."})
        with pytest.raises(RuntimeError, match="to_thread"):
            env.step({"dice": 1})
        env.close()

    assert "1 exact" in str(check_loop(loop, model=REPLIES, servers=[dice]))


def test_an_environment_of_mcp_tools_continues_at_every_step():
    from fastmcp import FastMCP
    from openenv.core.env_server import Observation, State, create_app
    from openenv.core.env_server.mcp_environment import MCPEnvironment
    from openenv.core.env_server.mcp_types import CallToolAction, CallToolObservation
    from openenv.core.mcp_client import MCPToolClient

    class Notes(MCPEnvironment):
        state = State()

        def __init__(self):
            server, notes = FastMCP("notes"), []

            @server.tool
            def note(text: str) -> str:
                notes.append(text)
                return " ".join(notes)

            super().__init__(server)

        def reset(self, **options):
            return Observation()

        def _step_impl(self, action, **options):
            return Observation()

    def notes(root, token):
        app = create_app(Notes, CallToolAction, CallToolObservation)
        return ResourceServer("notes", app, mode="replay", root=root, token=token)

    async def loop(task, http):
        async with MCPToolClient(base_url="http://notes") as env:
            await env.reset()
            for text in "ab":
                seen = await env.call_tool("note", text=text)
                await http.post("http://policy/v1/completions", json={"prompt": seen})
            assert await env.call_tool("note", text="c") == "a b c"

    assert len(check_loop(loop, model=REPLIES, servers=[notes]).cuts) == 2
