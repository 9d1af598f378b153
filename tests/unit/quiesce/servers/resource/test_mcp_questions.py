"""The state of a question that an MCP tool asks. tests/environments uses the real SDK."""

import pytest
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Mount

from quiesce.gym import ResourceServer
from quiesce.testing import check_loop

FORGOTTEN = {"code": -32602, "data": {"reason": "invalid_request_state"}}


def play(message):
    app = Starlette(routes=[Mount("/", JSONResponse(message))])

    def server(root, token):
        return ResourceServer("mail", app, mode="stateless", root=root, token=token)

    async def loop(task, http):
        reply = await http.post("http://mail/mcp", json={})
        await http.post("http://policy/v1/completions", json={"prompt": reply.text})

    check_loop(loop, model=["Sorry."], servers=[server])


def test_a_question_that_its_server_has_forgotten_gives_no_reward():
    with pytest.raises(AssertionError, match="a tool server failed"):
        play({"id": 1, "error": FORGOTTEN})


def test_a_result_that_quotes_that_error_is_scored():
    play({"id": 1, "result": FORGOTTEN})
