"""An agent that is itself a server can call its own routes, as NeMo Gym's agents do."""

import aiohttp
from starlette.responses import JSONResponse

from quiesce.servers.agent.server import AgentServer
from tests.gym_world import TOKEN, run_request

OWN = "http://127.0.0.1:9"  # Nothing listens there.


async def test_aiohttp_gets_the_response_of_the_agents_own_app(tmp_path):
    async def loop(task, http):
        async with aiohttp.ClientSession() as session, session.post(f"{OWN}/own") as response:
            return await response.json()

    app = JSONResponse({"reward": 1})
    servers = {"policy": "http://policy", "a": OWN}
    agent = AgentServer("a", loop, servers, tmp_path, TOKEN, app=app)
    try:
        reply = await agent.run(run_request())
    finally:
        await agent.aclose()

    assert (reply.error, reply.result) == (None, {"reward": 1})
