"""Runs `train.py`, kills it twice, and compares it with `plain.py`. This is `make look`.

The model server runs in this process, so it counts the turns that it generates by itself. Each kill
comes at a random turn of its step, and waits for no save.
"""

import asyncio
import contextlib
import os
import random
import signal
import socket
import sys
import tempfile
from collections import Counter
from pathlib import Path

import numpy as np
import uvicorn
from game import tool
from model_server import ModelServer
from train import CHECKPOINT_EVERY, STEPS

EXAMPLE = Path(__file__).resolve().parent
KILLED_STEPS = (6, 11)


class CountingServer(ModelServer):
    def __init__(self, delay_s):
        super().__init__(delay_s)
        self.turns = Counter()
        self._sampled = asyncio.Condition()

    async def sample(self, prompt, seed):
        self.turns[seed // 10_000, seed, len(prompt) // 2 + 1] += 1
        async with self._sampled:
            self._sampled.notify_all()
        return await super().sample(prompt, seed)

    def turns_in(self, step):
        return sum(turn[0] == step for turn in self.turns)

    async def until_random_turn(self, step):
        """Return at a random point in the step, judging its length by the previous one."""
        share = random.uniform(0.2, 0.7)
        async with self._sampled:
            await self._sampled.wait_for(
                lambda: self.turns_in(step) > share * self.turns_in(step - 1)
            )


@contextlib.asynccontextmanager
async def served(app):
    server = uvicorn.Server(uvicorn.Config(app, log_level="error", timeout_keep_alive=600))
    server.capture_signals = contextlib.nullcontext  # Ctrl-C must reach this script.
    with socket.create_server(("127.0.0.1", 0), backlog=256) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        serving = asyncio.create_task(server.serve([listener]))
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            await serving


@contextlib.asynccontextmanager
async def started(script, folder, urls):
    """Run a script of this example. When the block ends, kill it and all of its processes."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        EXAMPLE / script,
        cwd=folder,
        # With one thread, NumPy adds numbers in the same order in every run.
        env=os.environ | urls | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"},
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


async def follow(process, note_until=0):
    """Print the trainer's steps until it ends."""
    async for line in process.stdout:
        _, step, _, reward = line.decode().split()
        note = "again, from saved rollouts" if int(step) < note_until else ""
        bar = "#" * round(40 * float(reward))
        print(f"  step {step:>2}  reward {reward}  {bar:<32}{note}".rstrip(), flush=True)
    if await process.wait():
        raise RuntimeError(f"The trainer failed with status {process.returncode}. See above.")


async def train_with_kills(model, folder, urls):
    """Return the turns that a restart from the checkpoints would repeat, and those in flight."""
    at_risk = set()
    in_flight = set()
    previous = 0
    for step in KILLED_STEPS:
        async with started("train.py", folder, urls) as trainer, asyncio.TaskGroup() as group:
            following = group.create_task(follow(trainer, note_until=previous))
            await model.until_random_turn(step)
            following.cancel()
        await asyncio.sleep(0.5)  # The last requests may still be arriving.
        # Only a later turn shows that a rollout has received a reply.
        in_flight |= {
            (step, seed, turn)
            for its_step, seed, turn in model.turns
            if its_step == step and (step, seed, turn + 1) not in model.turns
        }
        checkpoint = (step - 1) // CHECKPOINT_EVERY * CHECKPOINT_EVERY
        turns = {turn for turn in model.turns if turn[0] > checkpoint}
        at_risk |= turns
        previous = step
        print(
            f"SIGKILL in step {step}: {len(turns)} turns are newer than the checkpoint of step "
            f"{checkpoint}."
        )
    async with started("train.py", folder, urls) as trainer:
        await follow(trainer, note_until=previous)
    return at_risk, in_flight


async def train_without_quiesce(model, folder):
    folder.mkdir()
    async with served(model.app) as url, served(tool) as game:
        urls = {"MODEL_URL": f"{url}/v1", "GAME_URL": game}
        async with started("plain.py", folder, urls) as trainer:
            await follow(trainer)


def final_weights(folder):
    with np.load(folder / f"step_{STEPS}.npz") as weights:
        return {name: array.tobytes() for name, array in weights.items()}


async def main(folder):
    print("GRPO through quiesce.Job: guess a number from 1 to 7 in three turns.")
    model = CountingServer(delay_s=0.1)
    reference = CountingServer(delay_s=0)
    async with served(model.app) as url, asyncio.TaskGroup() as group:
        group.create_task(train_without_quiesce(reference, folder / "plain"))
        # The job serves the tool itself, so its games die with each kill.
        at_risk, in_flight = await train_with_kills(model, folder, {"MODEL_URL": f"{url}/v1"})

    kept = sum(model.turns[turn] == 1 for turn in at_risk)
    newest = sum(model.turns[turn] > 1 for turn in in_flight)
    older = len(at_risk) - kept - newest
    is_equal = final_weights(folder) == final_weights(folder / "plain")
    generated = model.turns.total()
    print(f"""
turns kept       {kept} of the {len(at_risk)} that a restart from the checkpoints would repeat
turns repeated   {newest} that were in flight, and {older} others
turns generated  {generated} with two kills, {reference.turns.total()} in a loop without quiesce
final weights    {"equal" if is_equal else "DO NOT equal"} those of that loop, bit for bit

The trainer is examples/grpo/train.py. To list its rollouts:
  {Path(sys.executable).with_name("quiesce")} rollouts {folder / "run"}""")
    return 0 if is_equal else 1


if __name__ == "__main__":
    sys.exit(asyncio.run(main(Path(tempfile.mkdtemp(prefix="quiesce-look-")))))
