"""quiesce in tinker-cookbook: unfinished rollouts, and those since its last checkpoint."""

import json
from functools import partial
from pathlib import Path
from typing import Any

import chz
from tinker_cookbook.checkpoint_utils import get_last_checkpoint
from tinker_cookbook.rl import train
from tinker_cookbook.rl.rollout_strategy import RolloutResult, RolloutStrategy
from tinker_cookbook.utils.ml_log import dump_config

from quiesce import Anchor, Config
from quiesce.local import LocalJob, play, recorded


class Group:
    """An `EnvGroupBuilder` with a name that is the same after a restart."""

    def __init__(self, builder: Any, name: str) -> None:
        self.builder, self.name = builder, name

    def __getattr__(self, name: str) -> Any:
        return getattr(self.builder, name)


class Rollouts(LocalJob, RolloutStrategy):
    """Stands between the trainer and the config's own data set and rollout strategy."""

    catches_group_errors = property(lambda self: self.strategy.catches_group_errors)

    def __init__(self, config: train.Config, settings: Config | None = None) -> None:
        folder = Path(config.log_path, "snapshots")
        super().__init__(folder, lambda: [self.checkpoint()], settings, write_ahead=True)
        self.config, self.strategy = config, config.effective_rollout_strategy()
        self.data = json.dumps(dump_config(config.dataset_builder), default=lambda _: None)

    async def train(self) -> None:
        config = chz.replace(self.config, dataset_builder=self, rollout_error_tolerance=self)
        async with self.running(self.checkpoint()) as self.step:
            await train.main(config)

    def __deepcopy__(self, _: Any) -> Any:  # what the trainer logs as its config
        return [self.config.dataset_builder, self.strategy]

    def checkpoint(self) -> int:
        return getattr(get_last_checkpoint(self.config.log_path), "batch", 0)

    def anchor(self) -> Anchor:  # no hook tells of a checkpoint, so each snapshot looks
        self.saved(max(self.checkpoint(), super().anchor().step))
        return super().anchor()

    async def __call__(self) -> tuple["Rollouts", Any]:
        self.dataset, evaluation = await self.config.dataset_builder()
        return self, evaluation

    def __len__(self) -> int:
        return len(self.dataset)

    def get_batch(self, index: int) -> list[Group]:
        self.step += 1  # unlike `index`, it goes on in the next epoch
        groups = [Group(b, f"{self.step}.{n}") for n, b in enumerate(self.dataset.get_batch(index))]
        self.consumed(self.step, [group.name for group in groups])  # no others run meanwhile
        return groups

    async def execute(self, group: Any, policy: Any) -> RolloutResult:
        async def sample(prompt: Any, stop: Any, **limits: Any) -> Any:
            request = [prompt.model_dump(), stop, limits, policy.max_tokens, policy.temperature]
            return await recorded(request, partial(policy, prompt, stop, **limits))

        loop = partial(self.strategy.execute, group, sample)
        is_training = isinstance(group, Group)  # evaluations are not saved
        return await (play(self, group.name, 0, loop, task=self.data) if is_training else loop())
