"""quiesce in tinker-cookbook: unfinished rollouts, and those since its last checkpoint."""

from functools import partial
from pathlib import Path
from typing import Any

import chz
from tinker_cookbook.checkpoint_utils import get_last_checkpoint
from tinker_cookbook.rl import train
from tinker_cookbook.rl.rollout_strategy import RolloutResult, RolloutStrategy

from quiesce import Anchor, Config, Engine, FolderStore
from quiesce.local import LocalRollouts, play, recorded


class Group:
    """An `EnvGroupBuilder` with a name that is the same after a restart."""

    def __init__(self, builder: Any, name: str) -> None:
        self.builder, self.name = builder, name

    def __getattr__(self, name: str) -> Any:
        return getattr(self.builder, name)


class Rollouts(RolloutStrategy):
    """Stands between the trainer and the config's own data set and rollout strategy."""

    def __init__(self, config: train.Config, every: str | None = "10m") -> None:
        self.config, self.strategy = config, config.effective_rollout_strategy()
        self.rollouts, store = LocalRollouts(), FolderStore(Path(config.log_path) / "snapshots")
        settings = Config(snapshot_attempt_interval_s=every)
        self.engine = Engine(settings, store, [self.rollouts], anchor=self.anchor)

    async def train(self) -> None:
        await self.engine.restore(if_none="start")
        self.step = self.anchor().step
        config = chz.replace(self.config, dataset_builder=self, rollout_error_tolerance=self)
        async with self.engine.running():
            await train.main(config)
        await self.engine.close()

    def __deepcopy__(self, _: Any) -> Any:  # what the trainer logs as its config
        return [self.config.dataset_builder, self.strategy]

    def anchor(self) -> Anchor:
        """No hook tells of a checkpoint, so each snapshot looks for the newest."""
        last = get_last_checkpoint(self.config.log_path)
        self.rollouts.saved(last.batch if last else 0)
        return Anchor(last.batch, last.state_path) if last else Anchor(0, self.config.model_name)

    async def __call__(self) -> tuple["Rollouts", Any]:
        self.dataset, evaluation = await self.config.dataset_builder()
        return self, evaluation

    def __len__(self) -> int:
        return len(self.dataset)

    def get_batch(self, index: int) -> list[Group]:
        self.step += 1  # unlike `index`, it goes on in the next epoch
        groups = [Group(b, f"{self.step}.{n}") for n, b in enumerate(self.dataset.get_batch(index))]
        self.rollouts.consumed(self.step, [group.name for group in groups])
        return groups

    @property
    def catches_group_errors(self) -> bool:
        return self.strategy.catches_group_errors

    async def execute(self, group: Any, policy: Any) -> RolloutResult:
        async def sample(prompt: Any, stop: Any, **limits: Any) -> Any:
            request = [prompt.model_dump(), stop, limits, policy.max_tokens, policy.temperature]
            return await recorded(request, lambda: policy(prompt, stop, **limits))

        loop = partial(self.strategy.execute, group, sample)
        is_training = isinstance(group, Group)  # evaluations are not saved
        return await (play(self.rollouts, group.name, 0, loop) if is_training else loop())
