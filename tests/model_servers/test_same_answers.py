"""A client receives the same responses with and without the policy server that captures tokens.

`make test-model-servers` runs these tests. docs/reference/support.md describes the method.
"""

from __future__ import annotations

import json
import re
from contextlib import AsyncExitStack, aclosing

import pytest
from attrs import evolve

from quiesce.gym import AgentServer, GymCoordinator, GymServer, RunRequest
from quiesce.servers.http.listening import serving
from tests.gym_world import TOKEN
from tests.model_servers.calls import CALLS
from tests.model_servers.expected import NO_PROMPT, NO_ROW, expected
from tests.model_servers.servers import chosen
from tests.model_servers.ways import captured, through, verdict, ways_to

if not chosen():
    pytest.skip("run by make test-model-servers", allow_module_level=True)
assert set(chosen()) <= CALLS.keys(), f"SERVERS takes some of: {' '.join(CALLS)}"

from tests.model_servers.clients import clients_of, with_httpx  # noqa: E402

pytestmark = [
    pytest.mark.timeout(900),  # This only catches hangs. The first test starts the servers.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),  # openai warns about completions.
]
IN_A_LOOP = ("health", "models", "plain", "too long")


@pytest.fixture(scope="module")
async def all_ways(servers, tmp_path_factory):
    async with AsyncExitStack() as stack:
        found = {}
        for name in chosen():
            ways = ways_to(servers.url(name), tmp_path_factory.mktemp("root"))
            found[name] = await stack.enter_async_context(ways)
        yield found


@pytest.fixture
def ways(all_ways, server):
    return all_ways[server]


def each_call(wanted=lambda server, call: True):
    cases = [
        pytest.param(server, call, id=f"{server}, {call.name}")
        for server in chosen()
        for call in CALLS[server]
        if wanted(server, call)
    ]
    return pytest.mark.parametrize(("server", "call"), cases)


@pytest.mark.sampled(50)
@each_call()
async def test_a_client_receives_the_same_response_through_the_policy_server(
    ways, server, call, record_property
):
    status = None
    for client in clients_of(call):
        direct = await client(ways.direct, call, {})
        heard, row = await through(ways, client, call)
        status = status or str(direct["status"])
        cells = call.kind, verdict(heard, direct), status, captured(row), call.variant
        record_property("pair", (server, *cells))
        assert heard == direct
        assert captured(row) == expected(server, call)
        if call.variant == "tools":
            assert re.search('"(arguments|tool_use)"', json.dumps(heard)), "no tool was called"
        counted = re.findall(r'"(?:completion|output)_tokens": (\d+)', json.dumps(direct))
        if counted and NO_PROMPT in captured(row) and not call.streamed:
            assert len(row["token_ids"]) == len(row["logprobs"]) == int(counted[-1])


@each_call(
    lambda server, call: (
        call.streamed
        and call.variant in ("plain", "tools", "emoji")
        and NO_PROMPT in expected(server, call)
    )
)
async def test_a_stream_captures_the_same_tokens_as_an_unstreamed_reply(ways, server, call):
    [at_once] = (one for one in CALLS[server] if one.name == evolve(call, streamed=False).name)
    _, streamed = await through(ways, with_httpx, call)
    _, whole = await through(ways, with_httpx, at_once)
    # llama.cpp's chat stream omits the end-of-text token.
    told = slice(-1 if (server, call.api) == ("llama.cpp", "chat") else None)
    assert streamed["token_ids"] == whole["token_ids"][told]
    assert streamed["logprobs"] == pytest.approx(whole["logprobs"][told], abs=1e-4)


@pytest.mark.parametrize("server", chosen())
async def test_a_loop_on_an_agent_server_receives_the_same_responses(
    ways, server, tmp_path, record_property
):
    """The rollout begins with a call that generates nothing, and continues after errors."""
    calls = [call for call in CALLS[server] if call.variant in IN_A_LOOP]

    async def ask_all(url):
        return [await clients_of(call)[-1](url, call, {}) for call in calls]

    async def loop(task, http):
        return await ask_all(ways.policy)

    direct = await ask_all(ways.direct)
    agent = AgentServer("agent", loop, {"policy": ways.policy}, tmp_path, TOKEN)
    request = RunRequest(
        rollout_id="loop", attempt_index=0, incarnation=1, lineage=0, expect="fresh", task={}
    )
    async with aclosing(agent), serving(agent.app, 0) as url:
        gym = GymCoordinator([GymServer("agent", "agent", url)], TOKEN)
        reply = await gym.run_rollout("agent", request)
        await gym.close()
    assert reply.error is None
    rows = [captured(row) for key, row in ways.rows.items() if key.startswith("loop/")]
    for call, *pair in zip(calls, reply.result, direct, strict=True):
        cells = "all, from a loop", verdict(*pair), "", f"{len(rows)} rows", call.variant
        record_property("pair", (server, *cells))
    assert reply.result == direct
    assert rows == [row for call in calls if (row := expected(server, call)) != NO_ROW]
