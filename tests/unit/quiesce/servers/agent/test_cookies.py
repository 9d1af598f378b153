"""A session cookie persists, although the loop knows its server only by name."""

import aiohttp
import httpx
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse

from quiesce.checks.in_process import InProcess
from tests.gym_world import GymHarness

URL = "http://tools/game/step"


async def with_httpx(task, http):
    return [(await http.post(URL)).json() for _ in range(3)]


async def with_aiohttp(task, http):
    async with aiohttp.ClientSession() as session:
        return [await (await session.post(URL)).json() for _ in range(3)]


@pytest.mark.parametrize("loop", [with_httpx, with_aiohttp])
@pytest.mark.parametrize(
    "attributes",
    [{}, {"domain": "env.example"}, {"secure": True}, {"path": "/v2"}, {"path": "/v2/game"}],
    ids=str,
)
async def test_a_cookie_for_the_servers_own_address_is_sent_back(tmp_path, loop, attributes):
    async def game(scope, receive, send):
        steps = int(Request(scope).cookies.get("steps", 0)) + 1
        response = JSONResponse(steps)
        response.set_cookie("steps", str(steps), **attributes)
        await response(scope, receive, send)

    world = GymHarness(tmp_path, loop)
    world.agent._router.urls["tools"] = httpx.URL("https://env.example/v2/")
    world.agent._router.transports["tools"] = InProcess(game)
    assert (await world.run()).result == [1, 2, 3]
