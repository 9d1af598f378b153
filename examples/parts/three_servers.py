"""The parts of a `Job`, assembled by hand: a policy server, an agent server and a resource server.

    python examples/parts/three_servers.py FOLDER

Each server has a process. A save pauses them, drains their calls and has each commit its part. Then
it cuts the trainer's state, publishes the snapshot and resumes them. Kill the trainer at any time,
and run it again. Needs the extra `demo`, for the lake and its agent.
"""

import asyncio
import json
import multiprocessing
import os
import secrets
import sys
import threading
from pathlib import Path

from quiesce import Anchor, AsyncBarrier, Config, Engine, FolderStore, controller, gym
from quiesce.demo.lake import Lake, play
from quiesce.demo.processes import free_ports
from quiesce.demo.scripted import Scripted

KINDS = {"policy": "policy", "agent": "agent", "tools": "resource"}
# The rollouts get longer, so that some are unfinished at each step.
TASKS = [{"seed": seed, "turns": 4 * (seed + 1)} for seed in range(4)]


def url(port):
    return f"http://127.0.0.1:{port}"


def run_server(name, ports, root, token):
    def end_with_trainer():
        multiprocessing.parent_process().join()
        os._exit(1)

    threading.Thread(target=end_with_trainer, daemon=True).start()
    if name == "model":  # It stands in for vLLM, and takes no part in a save.
        server = Scripted(delay_s=0.1)
    elif name == "policy":  # It forwards model calls, and sends their tokens to the trainer.
        sink = gym.HttpSink(url(ports["trainer"]), token)
        server = gym.PolicyServer(name, url(ports["model"]), sink, root, token)
    elif name == "agent":  # It runs the loops, and parks them between two turns.
        others = {"policy": url(ports["policy"]), "tools": url(ports["tools"])}
        server = gym.AgentServer(name, play, others, root, token)
    else:  # It holds each rollout's game.
        lake = Lake()
        server = gym.ResourceServer(name, lake.app, codec=lake, root=root, token=token)
    gym.serve(server.app, "127.0.0.1", ports[name])


class Weights:
    """Stands in for a model: it remembers the rewards of each step."""

    def __init__(self, folder):
        self.folder = folder
        self.rewards = []

    def anchor(self):
        return Anchor(len(self.rewards), f"step_{len(self.rewards)}.json")

    def load(self, anchor):
        if anchor and anchor.step:
            self.rewards = json.loads((self.folder / anchor.fingerprint).read_text())

    async def save(self):
        (self.folder / self.anchor().fingerprint).write_text(json.dumps(self.rewards))


async def train(folder, ports, token):
    servers = [gym.GymServer(kind, name, url(ports[name])) for name, kind in KINDS.items()]
    coordinator = gym.GymCoordinator(servers, token)
    plane = controller.MemoryDataPlane()
    barrier = AsyncBarrier()
    loader = controller.ListLoader(TASKS)
    rl = controller.RlController(plane, barrier, coordinator, loader, group_size=2)
    weights = Weights(folder)
    engine = Engine(
        Config(snapshot_attempt_interval_s=1),
        FolderStore(folder / "snapshots"),
        [gym.Gym([coordinator]), controller.DataPlanePart(plane), controller.Controller(rl)],
        barrier=barrier,
        anchor=weights.anchor,
    )
    await coordinator.until_up(timeout_s=120)
    async with gym.receiving(plane, token, ports["trainer"]):
        restored = await engine.restore(if_none="start")
        weights.load(restored.anchor)
        print(f"from {restored.snapshot or 'nothing'}, step {rl.step}", flush=True)
        for decision in restored.facts.get("controller", {}).get("decisions", ()):
            print(f"  {decision}")
        async with engine.running(), asyncio.TaskGroup() as tasks:
            tasks.create_task(controller.RolloutPump(rl, concurrency=8, max_open_groups=4).run())
            for step in range(rl.step + 1, len(TASKS) + 1):
                while await rl.claim(step, 1) is None:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
                rows = await rl.rows(step)
                # No save may see the new weights without the controller's commit. One follows.
                async with engine.exclusive("trainer_save"):
                    weights.rewards.append({name: row["reward"] for name, row in rows.items()})
                    await rl.commit(step, weights.save)
                print(f"step {step}", flush=True)
        print("done:", sorted(pair for step in weights.rewards for pair in step.items()))
        await engine.close()


def main(folder):
    (folder / "snapshots").mkdir(parents=True, exist_ok=True)
    names = ["model", *KINDS]
    ports = dict(zip([*names, "trainer"], free_ports(len(names) + 1), strict=True))
    token = secrets.token_hex(32)
    for name in names:
        arguments = name, ports, folder / "snapshots", token
        multiprocessing.Process(target=run_server, args=arguments, daemon=True).start()
    asyncio.run(train(folder, ports, token))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
