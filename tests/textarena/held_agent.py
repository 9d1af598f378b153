"""The example's agent, with two additions that keep the drill from depending on luck or speed."""

import time
from pathlib import Path

import agent

HELD_STEPS = (2, 4)


def play(task):
    reward = agent.play(task)
    step = task["seed"] // 1_000_000
    # This rollout calls the model before and after a kill, however late the kill comes.
    if step in HELD_STEPS and task["generation"] == 0:
        while Path(f"hold_{step}").exists():
            time.sleep(0.1)
        agent.play(task)
    # A group of equal rewards would leave the weights unchanged.
    return reward + task["generation"] / 1000
