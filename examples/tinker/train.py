"""RL on Tinker, with rollouts that survive a crash of this process.

    TINKER_API_KEY=... python train.py FOLDER MODEL [--async]

Kill it at any instant and run it again.
"""

import asyncio
import sys

from game import Game
from queued import QueuedRollouts
from rollouts import Rollouts
from tinker_cookbook.rl import train


def config_of(folder: str, model: str, *, asynchronous: bool) -> train.Config:
    ahead = train.AsyncConfig(sampling_steps_ahead=1, groups_per_batch=2)
    return train.Config(
        dataset_builder=Game(model_name=model),
        model_name=model,
        recipe_name="cards",
        log_path=folder,
        learning_rate=1e-4,
        max_tokens=8,
        save_every=3,
        async_config=ahead if asynchronous else None,
    )


def rollouts_of(config: train.Config) -> Rollouts:
    return QueuedRollouts(config) if config.async_config else Rollouts(config)


if __name__ == "__main__":
    config = config_of(*sys.argv[1:3], asynchronous="--async" in sys.argv)
    asyncio.run(rollouts_of(config).train())  # in place of train.main(config)
