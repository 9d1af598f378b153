"""Fully asynchronous GRPO with SkyRL, on rollouts that survive a crash of the trainer.

    python train.py data.train_data="['games.jsonl']" trainer.ckpt_path=/shared/run [KEY=VALUE ...]

It takes SkyRL's own options. Kill it at any instant and run it again.
"""

import sys
from typing import Any

import ray
from rollouts import Client, Generator, Trainer
from skyrl.backends.skyrl_train.inference_servers.utils import resolve_policy_model_name
from skyrl.train.config import SkyRLTrainConfig
from skyrl.train.entrypoints.main_base import BasePPOExp
from skyrl.train.utils import initialize_ray, validate_cfg
from skyrl_gym.envs import register

OPTIONS = [
    "trainer.fully_async.enabled=true",
    "trainer.fully_async.max_staleness_steps=1",
    "trainer.fully_async.num_parallel_generation_workers=64",
    "trainer.train_batch_size=32",
    "trainer.policy_mini_batch_size=32",
    "trainer.algorithm.policy_loss_type=rollout_is",
    "trainer.placement.colocate_all=false",
    "trainer.max_ckpts_to_keep=2",
    "trainer.eval_interval=-1",
    "trainer.logger=console",
    "generator.batched=false",
    "generator.max_turns=6",
    "generator.max_input_length=8192",
]


class Experiment(BasePPOExp):
    def get_generator(self, cfg: SkyRLTrainConfig, tokenizer: Any, client: Any) -> Generator:
        gym, name = cfg.environment.skyrl_gym, resolve_policy_model_name(cfg)
        return Generator(cfg.generator, gym, Client(of=client), tokenizer, name)

    def get_trainer(self, **parts: Any) -> Trainer:
        return Trainer(**parts)


def configured(options: list[str]) -> SkyRLTrainConfig:
    cfg = SkyRLTrainConfig.from_cli_overrides(OPTIONS + options)
    validate_cfg(cfg)
    return cfg


@ray.remote(num_cpus=1)
def entrypoint(cfg: SkyRLTrainConfig) -> None:
    register(id="game", entry_point="game:Game")
    Experiment(cfg).run()


if __name__ == "__main__":
    cfg = configured(sys.argv[1:])
    initialize_ray(cfg)
    ray.get(entrypoint.remote(cfg))
