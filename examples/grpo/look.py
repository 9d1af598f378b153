"""Runs `train.py`, kills it twice, and compares it with `plain.py`. This is `make look`.

The model server runs in this process, so it counts the turns that it generates by itself. In two
steps it stalls on the third guesses, like a long generation. The kill comes when a periodic save
has found the rollouts there.
"""

import asyncio
import contextlib
import os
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

from quiesce import rollouts

EXAMPLE = Path(__file__).resolve().parent
KILLED_STEPS = (6, 11)


class CountingServer(ModelServer):
    def __init__(self, delay_s):
        super().__init__(delay_s)
        self.turns = Counter()
        self.stalled_step = None
        self.stalled = asyncio.Event()
        self.killed = asyncio.Event()

    async def sample(self, prompt, seed):
        step = seed // 10_000
        turn = len(prompt) // 2 + 1
        if (step, turn) == (self.stalled_step, 3):
            self.stalled.set()
            await self.killed.wait()
        else:
            self.turns[step, seed, turn] += 1
        return await super().sample(prompt, seed)

    @contextlib.contextmanager
    def stalling(self, step):
        self.stalled.clear()
        self.killed.clear()
        self.stalled_step = step
        try:
            yield
        finally:
            self.stalled_step = None
            self.killed.set()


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


async def saved_in_mid_game(model, root):
    """Wait for a snapshot of the stalled rollouts, and return their number."""
    await model.stalled.wait()
    while True:
        await asyncio.sleep(1)
        histories = await asyncio.to_thread(lambda: list(rollouts.read(root)))
        turns = [history.turns for history in histories if not history.finished]
        if set(turns) == {2}:
            return len(turns)


async def train_with_kills(model, folder, urls):
    """Return the turns that a restart from the last checkpoint would have lost."""
    at_risk = set()
    previous = 0
    for step in KILLED_STEPS:
        with model.stalling(step):
            async with started("train.py", folder, urls) as trainer, asyncio.TaskGroup() as group:
                following = group.create_task(follow(trainer, note_until=previous))
                unfinished = await saved_in_mid_game(model, folder / "run")
                following.cancel()
        checkpoint = (step - 1) // CHECKPOINT_EVERY * CHECKPOINT_EVERY
        turns = {turn for turn in model.turns if turn[0] > checkpoint}
        at_risk |= turns
        previous = step
        print(
            f"SIGKILL in step {step}: {unfinished} rollouts are in mid-game, and {len(turns)} "
            f"turns are newer than the checkpoint of step {checkpoint}."
        )
    async with started("train.py", folder, urls) as trainer:
        await follow(trainer, note_until=previous)
    return at_risk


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
        at_risk = await train_with_kills(model, folder, {"MODEL_URL": f"{url}/v1"})

    kept = sum(model.turns[turn] == 1 for turn in at_risk)
    is_equal = final_weights(folder) == final_weights(folder / "plain")
    generated = model.turns.total()
    print(f"""
turns kept       {kept} of the {len(at_risk)} that a restart from the checkpoints would repeat
turns generated  {generated} with two kills, {reference.turns.total()} in a loop without quiesce
final weights    {"equal" if is_equal else "DO NOT equal"} those of that loop, bit for bit

The trainer is examples/grpo/train.py. To list its rollouts:
  {Path(sys.executable).with_name("quiesce")} rollouts {folder / "run"}""")
    return 0 if is_equal else 1


if __name__ == "__main__":
    sys.exit(asyncio.run(main(Path(tempfile.mkdtemp(prefix="quiesce-look-")))))
