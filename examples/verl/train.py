"""Asynchronous GRPO with verl, on multi-turn rollouts that survive a crash of the trainer.

    python train.py FOLDER MODEL [OVERRIDE ...]

This is verl's own `main_ppo` with the settings below, on one GPU for training and one for rollouts.
Kill it at any instant and run it again.
"""

import json
import sys
from pathlib import Path

from game import game
from hydra import compose, initialize_config_module
from verl.trainer import main_ppo

GAMES = 12
QUIESCE = [
    "+actor_rollout_ref.rollout.agent.agent_loop_manager_class=quiesce.verl.JobManager",
    "+quiesce.agent=agent:play",
    "+quiesce.tools.table=agent:table",
    "+quiesce.failed_reward=-2",
]
JOB = [
    "algorithm.adv_estimator=grpo",
    "data.train_batch_size=2",
    "data.max_response_length=2048",
    "actor_rollout_ref.actor.ppo_mini_batch_size=2",
    "actor_rollout_ref.actor.use_dynamic_bsz=true",
    "actor_rollout_ref.rollout.name=vllm",
    "actor_rollout_ref.rollout.n=4",
    "actor_rollout_ref.rollout.nnodes=1",
    "actor_rollout_ref.rollout.n_gpus_per_node=1",
    "actor_rollout_ref.rollout.tensor_model_parallel_size=1",
    "actor_rollout_ref.rollout.checkpoint_engine.backend=nccl",
    "actor_rollout_ref.rollout.agent.num_workers=2",
    "trainer.v1.trainer_mode=separate_async",
    "trainer.v1.separate_async.parameter_sync_step=1",
    "trainer.n_gpus_per_node=1",
    "trainer.total_epochs=2",
    "trainer.save_freq=3",
    "trainer.test_freq=4",
    "trainer.logger=[console]",
]


def main(folder: Path, model: str, *overrides: str) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    settings = [f"trainer.default_local_dir={folder}", f"actor_rollout_ref.model.path={model}"]
    for split, indexes in {"train": range(GAMES), "val": range(GAMES, GAMES + 2)}.items():
        path = folder / f"{split}.jsonl"
        path.write_text("".join(json.dumps(game(index)) + "\n" for index in indexes))
        settings.append(f"data.{split}_files={path}")
    with initialize_config_module("verl.trainer.config", version_base=None):
        config = compose("ppo_trainer", [*JOB, *settings, *overrides])
    main_ppo.main(config)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), sys.argv[2], *QUIESCE, *sys.argv[3:])
