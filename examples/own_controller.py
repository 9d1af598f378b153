"""A trainer with its own controller, ledger and data loader. It needs neither Ray nor torch.

    python examples/own_controller.py FOLDER

quiesce needs only the five methods of `RlState` from the controller. Training rows are kept in an
in-memory data plane, so they are lost when the process dies, and restored from the snapshot.
"""

import asyncio
import copy
import json
import sys
from pathlib import Path

from quiesce import Anchor, AsyncBarrier, Config, Engine, FolderStore
from quiesce.controller import (
    TRAIN,
    Controller,
    DataPlanePart,
    Found,
    Loaded,
    MemoryDataPlane,
    Records,
    RlCut,
)

PROMPTS, BATCH, SAVE_PERIOD = 24, 3, 2


class Ledger:
    """Draws prompts in order, and tracks their training rows.

    A row waits until a step claims it, and stays claimed until a checkpoint contains that step.
    """

    def __init__(self, plane: MemoryDataPlane, barrier: AsyncBarrier) -> None:
        self.plane, self.barrier = plane, barrier
        self.drawn, self.waiting = 0, []  # the loader's position, and the rows not yet claimed
        self.claimed: dict[int, list[str]] = {}  # by step, the rows that no checkpoint has yet
        self.open, self.grown = asyncio.Event(), asyncio.Event()

    # -- RlState -------------------------------------------------------------------------------

    def stop_dispatch(self) -> None:
        self.open.clear()

    def open_dispatch(self, unavailable: frozenset[str]) -> None:
        self.open.set()

    async def flush_acks(self, limit_s: float) -> int:
        return 0  # this trainer has no servers whose results it must acknowledge

    def state(self) -> RlCut:
        saved = [self.drawn, self.waiting, [list(pair) for pair in self.claimed.items()]]
        return RlCut({"books": [copy.deepcopy(saved)]}, {"drawn": self.drawn})

    async def load(self, state: Records | None, found: Found | None) -> Loaded:
        try:
            saved = (0, [], []) if state is None else copy.deepcopy(state["books"][0])
            (self.drawn, self.waiting, claimed), self.claimed = saved, {}
        except (KeyError, IndexError, TypeError) as error:
            raise ValueError(f"The saved state is not this trainer's ledger: {error!r}") from error
        for step, rows in reversed(claimed):
            if found is None:  # a failed restore is rolling back, so put the claim back unchanged
                self.claimed[step] = rows
            elif step > (found.anchor_step or 0):  # the restored weights lack it, so train again
                self.waiting[:0] = rows
        return Loaded(keep_train=tuple(self.waiting))

    # -- the rollouts and the training ---------------------------------------------------------

    async def generate(self) -> None:
        while self.drawn < PROMPTS:
            await self.open.wait()
            await asyncio.sleep(0.02)  # the model call
            async with self.barrier.mutation("finish"):  # a snapshot has both changes or neither
                row = {"token_ids": [self.drawn] * 3, "reward": self.drawn % 5}
                await self.plane.put_rows(TRAIN, {f"p{self.drawn}": row}, {})
                self.waiting.append(f"p{self.drawn}")
                self.drawn += 1
            self.grown.set()

    async def claim(self, step: int) -> list[float]:
        while len(self.waiting) < BATCH:
            self.grown.clear()
            await self.grown.wait()
        async with self.barrier.mutation("claim"):
            self.claimed[step], self.waiting = self.waiting[:BATCH], self.waiting[BATCH:]
        rows = await self.plane.get_rows(TRAIN, self.claimed[step])
        return [row["reward"] for row in rows.values()]

    async def trained(self) -> None:
        """Delete the claimed rows, now that a checkpoint contains their steps."""
        async with self.barrier.mutation("trained"):
            await self.plane.clear(TRAIN, [key for rows in self.claimed.values() for key in rows])
            self.claimed = {}


async def main(folder: Path, back_to: int | None = None) -> None:
    """Train. With `back_to`, restore the newest snapshot of a checkpoint at or before that step."""
    plane, barrier, anchor = MemoryDataPlane(), AsyncBarrier(), Anchor(0, "base")
    ledger, rewards = Ledger(plane, barrier), []
    engine = Engine(
        Config(snapshot_attempt_interval_s=0.03),
        FolderStore(folder / "snapshots"),
        [DataPlanePart(plane), Controller(ledger, calls=["data_plane"])],
        barrier=barrier,
        anchor=lambda: anchor,
        # Keep the newest snapshot of every checkpoint on disk, so that `back_to` can restore it.
        kept_anchors=lambda: [int(path.stem[5:]) for path in folder.glob("step_*.json")],
    )
    choice = None if back_to is None else (lambda anchor: anchor.step <= back_to)
    restored = await engine.restore(anchor=choice, if_none="start")
    if restored.anchor is not None and restored.anchor.step:
        anchor = restored.anchor
        rewards = json.loads((folder / f"step_{anchor.step}.json").read_text())
    print(f"from {restored.snapshot or 'nothing'}, step {anchor.step}", flush=True)
    async with engine.running(), asyncio.TaskGroup() as group:
        group.create_task(ledger.generate())
        for step in range(anchor.step + 1, PROMPTS // BATCH + 1):
            rewards += await ledger.claim(step)
            if step % SAVE_PERIOD == 0:
                async with engine.exclusive("trainer_save"):
                    (folder / f"step_{step}.json").write_text(json.dumps(rewards))
                    anchor = Anchor(step, f"{len(rewards)} rewards")
                    await ledger.trained()
            print(f"step {step}", flush=True)
    print(f"done: {rewards}", flush=True)
    await engine.close()


if __name__ == "__main__":
    Path(sys.argv[1]).mkdir(exist_ok=True)
    asyncio.run(main(Path(sys.argv[1]), *map(int, sys.argv[2:])))
