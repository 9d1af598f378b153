"""The stock behaviour that a checkpointed NeMo Gym server preserves, and the behaviour it adds."""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import random
import socket
import subprocess
import sys
import time
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import MagicMock

import httpx
import pytest

pytest.importorskip("nemo_gym")

from nemo_gym import __version__ as release
from nemo_gym.server_utils import ServerClient
from resources_servers.blackjack.app import BlackjackEnv
from resources_servers.example_session_state_mgmt.app import StatefulCounterResourcesServer
from resources_servers.workplace_assistant import app as workplace
from responses_api_models.openai_model.app import SimpleModelServer

from quiesce.demo.processes import free_ports
from quiesce.integrations.nemo_gym import checkpointed_nemo_server, wrapping
from quiesce.integrations.nemo_gym.sessions import Dictionaries
from quiesce.integrations.nemo_gym.wrapping import CAPTURE, ROOT, TOKEN
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http import limits
from tests.assembled.nemo_env import STOCK
from tests.gym_world import drain, fence, prepare, send

MARKS = {wire.ROLLOUT: "p0_g0", wire.RUN: "1.0", wire.LINEAGE: "0"}
OLDEST = release.startswith("0.4.")


@pytest.fixture(autouse=True)
def settings(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv(ROOT, str(tmp_path))
    monkeypatch.setenv(TOKEN, "secret")
    monkeypatch.setenv(CAPTURE, "http://127.0.0.1:9")


def served(stock: type[Any], **config: Any) -> httpx.AsyncClient:
    given = {"host": "127.0.0.1", "port": 1, "entrypoint": "app.py", "name": "tools", **config}
    kind = stock.model_fields["config"].annotation
    client = MagicMock(spec=ServerClient, global_config_dict={})
    server = stock(config=kind(**given), server_client=client)
    return httpx.AsyncClient(
        transport=httpx.ASGITransport(server.setup_webserver()), base_url="http://tools"
    )


async def count(tools: httpx.AsyncClient, request: str | None = None) -> None:
    marks = {} if request is None else {**MARKS, wire.REQUEST: request}
    (await tools.post("/increment_counter", json={"count": 1}, headers=marks)).raise_for_status()


async def counted(tools: httpx.AsyncClient) -> int:
    headers = {**MARKS, wire.REQUEST: "look"}
    reply = await tools.post("/get_counter_value", headers=headers)
    found: int = reply.json()["count"]
    return found


def test_the_checkpointed_server_accepts_the_stock_servers_cookie() -> None:
    async def main() -> None:
        stock = served(StatefulCounterResourcesServer)
        await stock.post("/seed_session", json={"initial_count": 3})
        (cookie,) = stock.cookies.jar
        ours = served(checkpointed_nemo_server(StatefulCounterResourcesServer))
        ours.cookies = stock.cookies
        await count(ours)
        (again,) = ours.cookies.jar
        assert again.name == "StatefulCounterResourcesServer___tools"
        # The first part of the cookie is the session.
        assert str(again.value).split(".")[0] == str(cookie.value).split(".")[0]

    asyncio.run(main())


def test_a_tool_call_that_is_sent_twice_counts_once() -> None:
    """Stock agents resend a call after a broken connection, even if only the response was lost."""

    async def main() -> None:
        tools = served(checkpointed_nemo_server(StatefulCounterResourcesServer))
        for request in ("0.1", "0.1", "0.2"):
            await count(tools, request)
        assert await counted(tools) == 2

    asyncio.run(main())


def test_multiple_workers_are_refused_when_the_server_starts() -> None:
    with pytest.raises(ValueError, match="num_workers=2"):
        served(checkpointed_nemo_server(StatefulCounterResourcesServer), num_workers=2)


def test_a_missing_environment_variable_is_named_in_the_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv(TOKEN)
    with pytest.raises(ValueError, match=f"needs {TOKEN} in its environment"):
        served(checkpointed_nemo_server(StatefulCounterResourcesServer))


class Table:
    """A fake server with only the attributes that a codec uses."""

    def __init__(self) -> None:
        self.hands: dict[str, Any] = {}
        self.turns: dict[str, int] = {}


def test_sessions_keep_their_random_state_and_shared_references() -> None:
    old, new = Table(), Table()
    dice = random.Random(7)
    old.hands["s1"] = {"dice": dice, "same": [dice], "server": old}
    old.hands["s2"], old.turns["s1"] = "of somebody else", 4
    saved = Dictionaries(old, ("hands", "turns")).export_session("s1")
    codec = Dictionaries(new, ("hands", "turns"))
    codec.import_session("s1", saved)
    hand = new.hands["s1"]
    assert (list(new.hands), new.turns) == (["s1"], {"s1": 4})
    assert hand["same"][0] is hand["dice"]
    assert hand["server"] is new
    assert hand["dice"].random() == dice.random()
    codec.drop_session("s1")
    assert (new.hands, new.turns) == ({}, {})


def test_blackjack_is_known_and_a_subclass_of_it_is_not(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        class Mine(BlackjackEnv):  # type: ignore[misc]
            pass

        served(checkpointed_nemo_server(BlackjackEnv))
        assert not caplog.records
        served(checkpointed_nemo_server(Mine))
        assert "its `sessions`" in caplog.text

    asyncio.run(main())


def test_the_policy_server_answers_judge_calls_between_prepare_and_drain() -> None:
    async def main() -> None:
        upstream = {"openai_base_url": "http://x", "openai_api_key": "x", "openai_model": "x"}
        model = served(checkpointed_nemo_server(SimpleModelServer), **upstream)
        model.headers["authorization"] = "Bearer secret"
        assert (await send(model, "prepare", prepare(fence(1)))).is_success
        judged = await model.post("/v1/responses", json={"input": 1})
        assert judged.status_code == 422  # This response comes from the stock server.
        assert (await send(model, "drain", drain(fence(1)))).json()["quiet"]

    asyncio.run(main())


def edited_workplace(monkeypatch: pytest.MonkeyPatch) -> type[Any]:
    """Return the workplace server, edited to count each session's calls in a second dictionary."""
    source = inspect.getsource(workplace)
    for old, new in {
        "    session_id_to_tool_env:": "    _calls: dict = {}\n    session_id_to_tool_env:",
        "= function(**args)": "= self._calls[session_id] = self._calls.get(session_id, 0) + 1",
    }.items():
        source = source.replace(old, new)
    module = ModuleType(workplace.__name__)
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(source, vars(module))
    return module.WorkbenchResourcesServer


# With `observability_enabled`, later releases put a prefix before each path.
@pytest.mark.parametrize("prefix", [""] if OLDEST else ["", "/ng-rollout/r1"])
def test_an_edited_workplace_assistant_continues_with_all_its_state(monkeypatch, prefix) -> None:
    made = MagicMock(wraps=wrapping.ResourceServer)
    monkeypatch.setattr(wrapping, "ResourceServer", made)
    stock = edited_workplace(monkeypatch)

    async def ask(tools: httpx.AsyncClient, tool: str, request: str) -> Any:
        headers = {**MARKS, wire.REQUEST: request}
        return (await tools.post(f"{prefix}/{tool}", json={}, headers=headers)).json()

    async def main() -> None:
        old, new = served(checkpointed_nemo_server(stock)), served(checkpointed_nemo_server(stock))
        old_codec, new_codec = (call.args[2] for call in made.call_args_list)
        await ask(old, "seed_session", "1")
        assert await ask(old, "email_search_emails", "2") == {"output": 1}
        new_codec.import_session("restored", old_codec.export_session("p0_g0"))
        new.cookies = old.cookies
        assert await ask(new, "email_search_emails", "3") == {"output": 2}

    asyncio.run(main())


@pytest.mark.skipif(OLDEST, reason="nemo_gym 0.4 has no environment servers")
def test_an_environment_server_is_refused_with_instructions() -> None:
    from environment_servers.legacy_agent.app import LegacyAgentEnvironmentServer

    agent = {"type": "responses_api_agents", "name": "agent"}
    with pytest.raises(TypeError, match="leave it unwrapped, wrap its agent"):
        served(checkpointed_nemo_server(LegacyAgentEnvironmentServer), agent_server=agent)


def test_a_running_server_limits_the_number_of_request_headers(tmp_path: Path) -> None:
    """NeMo Gym 0.7 passes uvicorn its own HTTP protocol class, which has no limits."""
    (port,) = free_ports(1)
    address = {"host": "127.0.0.1", "port": port}
    tools = {"resources_servers": {"mine": {"entrypoint": "app.py", "domain": "agent", **address}}}
    whole = {"head_server": address, "dry_run": False, "tools": tools}
    told = {"NEMO_GYM_CONFIG_DICT": json.dumps(whole), "NEMO_GYM_CONFIG_PATH": "tools"}
    told["PYTHONPATH"] = str(Path(__file__).parents[2])
    command = [sys.executable, "-m", "tests.assembled.nemo_server", STOCK["counter"].server]
    with subprocess.Popen(command, env=os.environ | told, cwd=tmp_path) as server:
        try:
            while server.poll() is None and not listens(port):
                time.sleep(0.1)
            many = {f"x-{number}": "1" for number in range(limits.HEADERS)}
            with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=None) as http:
                assert [http.get("/", headers=one).status_code for one in ({}, many)] == [200, 431]
        finally:
            server.kill()


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
