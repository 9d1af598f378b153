"""Connects trl's `GRPOTrainer` to a quiesce job."""

from typing import Any

from transformers import TrainerCallback

from quiesce import BlockingJob


class Rollouts(TrainerCallback):
    """Serves as `rollout_func` and as a callback of a `GRPOTrainer` that generates once a step."""

    def __init__(self, job: BlockingJob) -> None:
        self.job = job

    def __call__(self, prompts: list[str], trainer: Any) -> dict[str, list[Any]]:
        step = trainer.state.global_step + 1
        tasks = [  # trl repeats each prompt `num_generations` times, so take one of each
            {"prompt": prompt, "seed": (trainer.args.seed * 10_000 + step) * 100 + number}
            for number, prompt in enumerate(prompts[:: trainer.num_generations])
        ]
        rollouts = [rollout for group in self.job.play(step, tasks) for rollout in group]
        # trl takes one sequence per rollout, so this raises if there are more.
        sequences = [only for [only] in (rollout.trajectories for rollout in rollouts)]
        return {
            "prompt_ids": [sequence.prompt_ids for sequence in sequences],
            "completion_ids": [sequence.completion_ids for sequence in sequences],
            "logprobs": [sequence.logprobs for sequence in sequences],
            "env_mask": [sequence.mask for sequence in sequences],
            "score": [rollout.reward for rollout in rollouts],
        }

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.job.step < state.global_step:
            raise RuntimeError("trl has not called rollout_func, so no rollout was recorded.")

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.job.checkpoint()  # trl has just written its checkpoint
