"""The task: find a secret number from 1 to 7 in three guesses. Nothing here knows about quiesce.

The tool keeps each game in memory, and answers a guess with "higher", "lower", "won" or "lost".
"""

import os
import uuid

import httpx
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

MODEL = os.environ.get("MODEL_URL", "http://127.0.0.1:8000/v1")
GAME = os.environ.get("GAME_URL", "http://127.0.0.1:8001")
games = {}
http = httpx.AsyncClient(timeout=600)


async def start(request):
    game = uuid.uuid4().hex
    games[game] = {"secret": await request.json(), "guesses_left": 3}
    return JSONResponse(game)


async def guess(request):
    number = await request.json()
    game = games[request.path_params["game"]]
    game["guesses_left"] -= 1
    if number != game["secret"] and game["guesses_left"]:
        return JSONResponse("higher" if game["secret"] > number else "lower")
    del games[request.path_params["game"]]
    return JSONResponse("won" if number == game["secret"] else "lost")


tool = Starlette(
    routes=[Route("/games", start, methods=["POST"]), Route("/{game}", guess, methods=["POST"])]
)


def tasks(step):
    return [{"secret": secret, "step": step} for secret in range(1, 8)]


async def agent(task):
    game = (await http.post(f"{GAME}/games", json=task["secret"])).json()
    # The seed makes a run repeatable, so that two can be compared. quiesce does not need it.
    seed = 10_000 * task["step"] + 100 * task["secret"] + task["generation"]
    hint = "start"
    messages = []
    while hint not in ("won", "lost"):
        messages.append({"role": "user", "content": hint})
        request = {"model": "policy", "messages": messages, "seed": seed}
        reply = await http.post(f"{MODEL}/chat/completions", json=request)
        messages.append(reply.raise_for_status().json()["choices"][0]["message"])
        hint = (await http.post(f"{GAME}/{game}", json=int(messages[-1]["content"]))).json()
    return float(hint == "won")
