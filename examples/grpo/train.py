"""Trains the policy with GRPO through a `Job`. Kill it at any time, and run it again.

python model_server.py &
python train.py
"""

from functools import partial

import httpx
import numpy as np
from game import GAME, MODEL, agent, tasks, tool
from policy import grpo_update, initial_weights

import quiesce
from quiesce.controller import padded_batch

STEPS = 12
GROUP_SIZE = 8
CHECKPOINT_EVERY = 4


def push(weights):
    lists = {name: array.tolist() for name, array in weights.items()}
    httpx.put(f"{MODEL}/weights", json=lists, timeout=600).raise_for_status()


def main():
    with quiesce.BlockingJob(
        "run",
        agent=agent,
        model=MODEL,
        tools={GAME: tool},
        group_size=GROUP_SIZE,
        policy_options={"reset_cache": False},  # This model server has no prefix cache.
    ) as job:
        weights = dict(np.load(f"step_{job.step}.npz")) if job.step else initial_weights()
        for step in range(job.step + 1, STEPS + 1):
            job.new_weights(partial(push, weights))
            groups = job.play(step, tasks(step))
            batch = padded_batch([rollout for group in groups for rollout in group])
            rewards = np.array([[rollout.reward for rollout in group] for group in groups])
            weights = grpo_update(weights, batch, rewards)
            print(f"step {step} reward {rewards.mean():.2f}", flush=True)
            if step % CHECKPOINT_EVERY == 0:
                job.checkpoint(partial(np.savez, f"step_{step}.npz", **weights))


if __name__ == "__main__":
    main()
