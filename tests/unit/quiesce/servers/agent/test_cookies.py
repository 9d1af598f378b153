"""A session cookie persists, although the loop knows its server only by name."""

import aiohttp
import httpx
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse

from quiesce.checks.in_process import InProcess
from quiesce.replay.context import current_run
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


async def test_a_response_without_cookies_reads_the_clock_as_the_cookie_jar_would(tmp_path):
    """Journals from earlier releases depend on the cookie jar reading the clock."""

    async def loop(task, http):
        response = await http.post("http://tools/add", json={"n": 1})
        readings = current_run().readings
        counts = []
        for extract in (httpx.Cookies.extract_cookies, httpx.Cookies.extract_cookies.__wrapped__):
            before = readings.made
            extract(http.cookies, response)
            counts.append(readings.made - before)
        return counts

    assert (await GymHarness(tmp_path, loop).run()).result == [1, 1]
