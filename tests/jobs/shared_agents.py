"""An agent, and a tool that hands out tickets from one counter to all rollouts."""

from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce import Participant
from tests.jobs import agents

TICKETS = "http://localhost:7"
counter = {"next": 0}


async def _take(_):
    counter["next"] += 1
    return JSONResponse(counter["next"])


class CounterCodec:
    def export_session(self, rollout_id):
        return counter["next"]

    def import_session(self, rollout_id, state):
        counter["next"] = state

    def drop_session(self, rollout_id):
        pass


app = Starlette(routes=[Route("/take", _take, methods=["POST"])])
codec = CounterCodec()


async def take_tickets(task, *, model):
    """Play `turns` turns, and take a ticket after each one in `takes`."""
    said = [task["name"]]
    tickets = []
    for turn in range(task["turns"]):
        body = {"messages": [{"role": "user", "content": text} for text in said]}
        reply = await agents.client.post(f"{model}/chat/completions", json=body)
        said += [reply.json()["choices"][0]["message"]["content"], "go on"]
        if turn in task["takes"]:
            tickets.append((await agents.client.post(f"{TICKETS}/take")).json())
    return {"reward": 1.0, "tickets": tickets}


class Paused(Participant):
    """Its hook says that rollouts may change it."""

    name = "paused"

    async def prepare(self, attempt):
        pass
