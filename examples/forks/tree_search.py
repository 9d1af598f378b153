"""A tree search by forks finds a way over the demo's frozen lake that single rollouts miss.

    python examples/forks/tree_search.py [LAKE ...] [--keep FOLDER]

The ice is slippery, the goal is 14 moves away, a rollout has 20 turns, and the model moves at
random. The search forks the rollout that came nearest to the goal, at that turn, with another move.
Single rollouts then get at least as many model calls. Needs the extra `demo`.
"""

import argparse
import asyncio
import itertools
import json
import multiprocessing
import secrets
import socket
import tempfile
from pathlib import Path

import httpx

from quiesce.controller import MemoryDataPlane
from quiesce.demo.lake import MOVES, Lake, play
from quiesce.demo.scripted import Scripted
from quiesce.gym import (
    AgentServer,
    GymCoordinator,
    GymServer,
    HttpSink,
    PolicyServer,
    ResourceServer,
    receiving,
    serve,
)
from quiesce.rollouts import Runner, conversation

TURNS, SIDE, WAY = 20, 8, 14  # WAY is the number of moves from the start to the goal


def walk(history):
    """Yield the (row, column) after each move of the first episode, except a fall into a hole."""
    for turn in conversation(history)["turns"]:
        seen = json.loads(turn["calls"][0]["result"])
        if seen["episode_over"]:
            yield from [(SIDE - 1, SIDE - 1)] if seen["reward"] else []
            return
        yield divmod(seen["board"].replace("\n", "").index("A"), SIDE)


def reached_goal(history):
    return any(reward for _, reward in history.result["history"])


async def search(runner, lake):
    """Search best first, and return a rollout that reached the goal, or None.

    The lake's slips depend only on the turn, so one visit to each place at each turn is enough.
    """
    history = await runner.run({"seed": lake, "turns": TURNS})
    # `first` maps (turn, place) to the first rollout there. `tried` holds each (turn, place, move).
    first, tried = {}, set()
    while not reached_goal(history):
        for turn, place in enumerate([(0, 0), *walk(history)][:TURNS]):
            first.setdefault((turn, place), history)
            tried.add((turn, place, history.result["history"][turn][0]))
        open_moves = [
            (turn, place, move)
            for (turn, place), move in itertools.product(first, MOVES)
            if (turn, place, move) not in tried and WAY - sum(place) <= TURNS - turn
        ]
        if not open_moves:
            return None
        turn, place, move = max(open_moves, key=lambda at: (sum(at[1]), -at[0]))
        action = json.dumps({"action": move})
        (history,) = await runner.fork(first[turn, place], turn, actions=[action])
    return history


async def compare(runner, model_calls, lakes):
    print("lake  search: goal  model calls    single rollouts: goal  model calls")
    for lake in lakes:
        before = await model_calls()
        found = await search(runner, lake)
        spent = await model_calls() - before
        tasks = [{"seed": lake, "turns": TURNS, "generation": n} for n in range(-(-spent // TURNS))]
        singles = await asyncio.gather(*map(runner.run, tasks))
        calls = await model_calls() - before - spent
        goals = f"{sum(map(reached_goal, singles))} of {len(singles)}"
        print(f"{lake:4}  {'yes' if found else 'no':>12}  {spent:11}    {goals:>21}  {calls:11}")


def run_server(name, ports, root, token):
    """Run the named server. Each server gets its own process."""
    urls = {other: f"http://127.0.0.1:{port}" for other, port in ports.items()}
    if name == "model":
        app = Scripted().app
    elif name == "policy":
        app = PolicyServer(name, urls["model"], HttpSink(urls["rows"], token), root, token).app
    elif name == "tools":
        lake = Lake()
        options = {"root": root, "token": token, "reads": ["/verify"], "forkable": True}
        app = ResourceServer(name, lake.app, lake, **options).app
    else:
        called = {other: urls[other] for other in ("policy", "tools")}
        app = AgentServer(name, play, called, root, token).app
    serve(app, "127.0.0.1", ports[name])


async def trainer(ports, token, options):
    kinds = {"policy": "policy", "agent": "agent", "tools": "resource"}
    servers = [GymServer(kinds[name], name, f"http://127.0.0.1:{ports[name]}") for name in kinds]
    gym, plane = GymCoordinator(servers, token), MemoryDataPlane()
    patient = httpx.AsyncHTTPTransport(retries=8)  # the model may still be starting
    async with receiving(plane, token, ports["rows"]), httpx.AsyncClient(transport=patient) as http:

        async def model_calls():
            return (await http.get(f"http://127.0.0.1:{ports['model']}/calls")).json()["calls"]

        await gym.until_up(timeout_s=120)
        await compare(Runner(gym, plane, keep_rollouts=options.keep), model_calls, options.lakes)
        await gym.close()


def free_ports(names):
    listeners = {name: socket.create_server(("127.0.0.1", 0)) for name in names}
    ports = {name: listener.getsockname()[1] for name, listener in listeners.items()}
    for listener in listeners.values():
        listener.close()
    return ports


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("lakes", type=int, nargs="*", default=range(10), help="seeds of the slips")
    parser.add_argument("--keep", help="a folder for the histories; see `quiesce rollouts`")
    options, token = parser.parse_args(), secrets.token_hex(32)
    names = ("model", "policy", "tools", "agent")
    ports = free_ports([*names, "rows"])
    with tempfile.TemporaryDirectory() as root:
        for name in names:
            arguments = name, ports, Path(root), token
            multiprocessing.Process(target=run_server, args=arguments, daemon=True).start()
        asyncio.run(trainer(ports, token, options))


if __name__ == "__main__":
    main()
