"""Adds quiesce to tinker-cookbook, to save the rollouts that its last checkpoint lacks."""

import json
from functools import partial
from pathlib import Path
from typing import Any

import chz
from tinker_cookbook.checkpoint_utils import get_last_checkpoint
from tinker_cookbook.rl import rollout_settings, train, types
from tinker_cookbook.utils.ml_log import dump_config

from quiesce import Anchor, Config
from quiesce.local import LocalJob, play, recorded


class Group(types.RolloutLoop):
    def __init__(self, loop: types.RolloutLoop, name: str, job: "Rollouts") -> None:
        self.loop, self.name, self.job = loop, name, job  # the name is the same after a restart

    async def run(self, policy: Any) -> types.TrajectoryGroup:
        async def sample(prompt: Any, stop: Any, **limits: Any) -> Any:
            request = [prompt.model_dump(), stop, limits, policy.max_tokens, policy.temperature]
            return await recorded(request, partial(policy, prompt, stop, **limits))

        return await play(self.job, self.name, 0, lambda: self.loop.run(sample), task=self.job.data)

    async def cleanup(self) -> None:
        self.job.consumed(self.job.step, self.job.batch)  # no other batch runs meanwhile
        await self.loop.cleanup()

    def logging_tags(self) -> list[str]:
        return self.loop.logging_tags()


class Rollouts(LocalJob):  # replaces both the config's data set builder and the data set it builds
    def __init__(self, config: train.Config, settings: Config | None = None) -> None:
        (folder := Path(config.log_path, "snapshots")).parent.mkdir(parents=True, exist_ok=True)
        super().__init__(folder, lambda: [self.checkpoint()], settings)
        self.config, self.get_renderer_name = config, config.dataset_builder.get_renderer_name
        self.data = json.dumps(dump_config(config.dataset_builder), default=lambda _: None)

    async def train(self) -> None:
        async with self.running(self.checkpoint()) as self.step:
            await train.main(chz.replace(self.config, dataset_builder=self))

    def __deepcopy__(self, _: Any) -> Any:  # the trainer logs this copy as part of its config
        return self.config.dataset_builder

    def checkpoint(self) -> int:
        return getattr(get_last_checkpoint(self.config.log_path), "batch", 0)

    def anchor(self) -> Anchor:  # no hook reports new checkpoints, so each save checks for one
        self.saved(max(self.checkpoint(), super().anchor().step))
        return super().anchor()

    async def __call__(self) -> tuple["Rollouts", Any]:
        dataset, evaluation = await self.config.dataset_builder()
        strategy = train._default_rollout_strategy(self.config)
        self.dataset = rollout_settings.with_default_rollout_settings(
            dataset,  # the trainer cannot apply its defaults to a builder inside a `Group`
            strategy=None if strategy == train.FailFast() else strategy,
            termination=train._default_termination(self.config),
        )
        return self, evaluation

    def __len__(self) -> int:
        return len(self.dataset)

    def get_batch(self, index: int) -> list[Group]:
        self.step += 1  # unlike `index`, it keeps counting in the next epoch
        self.batch = {f"{self.step}.{n}": g for n, g in enumerate(self.dataset.get_batch(index))}
        return [Group(loop, name, self) for name, loop in self.batch.items()]
