"""A server for test_sigterm.py, behind middleware that reports on its shutdown route at /probe."""

import json
import sys

from starlette.responses import JSONResponse

from quiesce.gym import AgentServer, HttpSink, PolicyServer, serve
from quiesce.participants.gym.protocol import shutdown
from quiesce.servers.hold.shutdown import _SCOPE_KEY

TOKEN = "secret"


async def three_turns(task, http):
    messages = []
    for _ in range(3):
        messages.append({"role": "user", "content": "go"})
        url = "http://policy/v1/chat/completions"
        reply = await http.post(url, json={"messages": messages}, timeout=None)
        messages.append(reply.json()["choices"][0]["message"])
    return {"reward": 1.0}


def main(name, root, urls, options):
    if name == "agent":
        server = AgentServer(name, three_turns, {"policy": urls["policy"]}, root, TOKEN)
    else:
        server = PolicyServer(name, urls["model"], HttpSink(urls["trainer"], TOKEN), root, TOKEN)
    paths = []

    async def app(scope, receive, send):
        paths.append(scope.get("path"))
        if paths[-1] == "/probe":
            watched = _SCOPE_KEY in scope and scope[_SCOPE_KEY].is_needed
            state = {"watched": watched, "requests": paths.count(shutdown.ROUTE)}
            state["stays"] = watched and not scope[_SCOPE_KEY]._expects_stay
            await JSONResponse(state)(scope, receive, send)
        else:
            await server.app(scope, receive, send)

    serve(app, "127.0.0.1", int(urls[name].rpartition(":")[2]), **options)


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
