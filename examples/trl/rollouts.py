"""quiesce in trl: rollouts that are played in Gym servers, and saved between trl's checkpoints."""

from hashlib import sha256
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from quiesce import Anchor, AsyncBarrier, BlockingEngine, Config, FolderStore, controller
from quiesce.controller import Controller, DataPlanePart, MemoryDataPlane, StepRollouts
from quiesce.gym import Gym, NemoGymActor


class Rollouts(TrainerCallback):
    """`rollout_func` and callback of a `GRPOTrainer` that generates once for each step."""

    def __init__(self, folder: Path, gym: NemoGymActor, siblings: int, every_s: float) -> None:
        self.folder, self.gym, self.siblings = folder, gym, siblings
        self.anchor, self.plane, barrier = self.at(0), MemoryDataPlane(), AsyncBarrier()
        self.steps = StepRollouts(
            self.plane, barrier, gym, group_size=siblings, concurrency=siblings
        )
        self.engine = BlockingEngine(
            Config(snapshot_attempt_interval_s=every_s),
            FolderStore(folder / "snapshots"),
            [Gym([gym]), DataPlanePart(self.plane), Controller(self.steps.rl)],
            barrier=barrier,
            anchor=lambda: self.anchor,
            kept_anchors=self.checkpoints,
        )

    def checkpoints(self) -> list[int]:
        """Steps of trl's checkpoints that are whole: this file is the last that it writes."""
        states = self.folder.glob("checkpoint-*/trainer_state.json")
        return [0, *sorted(int(path.parent.name.partition("-")[2]) for path in states)]

    def at(self, step: int) -> Anchor:
        told_by = f"checkpoint-{step}/trainer_state.json" if step else "model/config.json"
        return Anchor(step, sha256((self.folder / told_by).read_bytes()).hexdigest())

    def restore(self, step: int | None = None) -> str | None:
        """The checkpoint to resume from: that of the newest snapshot, or of `step`."""
        self.engine.call(self.gym.until_up(timeout_s=120))
        found = self.engine.restore(anchor=None if step is None else self.at(step), if_none="start")
        self.anchor = found.anchor or self.at(self.checkpoints()[-1])
        if self.anchor != self.at(self.anchor.step):
            raise ValueError(f"checkpoint-{self.anchor.step} is not the one of {found.snapshot}")
        return str(self.folder / f"checkpoint-{self.anchor.step}") if self.anchor.step else None

    def __call__(self, prompts: list[str], trainer: Any) -> dict[str, list[Any]]:
        self.engine.check()  # what went wrong in the background raises here
        step = trainer.state.global_step + 1
        tasks = [
            {"prompt": prompt, "seed": (trainer.args.seed * 10_000 + step) * 100 + number}
            for number, prompt in enumerate(prompts[:: self.siblings])
        ]
        rows = self.engine.call(self.steps.play(step, tasks))
        played = [only for [only] in map(controller.trajectories, rows)]  # trl takes one each
        return {
            "prompt_ids": [rollout.prompt_ids for rollout in played],
            "completion_ids": [rollout.completion_ids for rollout in played],
            "logprobs": [rollout.logprobs for rollout in played],
            "env_mask": [rollout.mask for rollout in played],
            "score": [row["reward"] for row in rows],
        }

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        with self.engine.exclusive("trainer_save"):  # on leaving, the snapshot that belongs to it
            self.engine.call(self.steps.saved(state.global_step))
            self.anchor = self.at(state.global_step)
