"""Runs the example's trainer, and records what it trains on. It takes the same arguments.

Each update appends its sequences to trained.jsonl, and writes the weights of the versions before
and after it to version_N, unless an earlier process has.
"""

import json
from pathlib import Path

import attrs
import train

real_update = train.update


def keep(model, version):
    if not Path(f"version_{version}").exists():
        model.save_pretrained(f"version_{version}")


def update(model, optimizer, groups, bf16):
    rollouts = [rollout for group in groups for rollout in group]
    step = rollouts[0].task["seed"] // 1_000_000
    record = {
        "step": step,
        "errors": [rollout.error for rollout in rollouts if rollout.error],
        "rolled_back": sum(rollout.rolled_back for rollout in rollouts),
        "sequences": [attrs.asdict(one) for rollout in rollouts for one in rollout.trajectories],
    }
    with Path("trained.jsonl").open("a") as file:
        print(json.dumps(record), file=file)
    keep(model, step - 1)
    gap = real_update(model, optimizer, groups, bf16)
    keep(model, step)
    return gap


if __name__ == "__main__":
    train.update = update
    train.main()
