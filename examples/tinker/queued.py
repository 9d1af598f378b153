"""What `async_config` needs besides: the trainer forgets its queue of groups when it resumes."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from rollouts import Group, Rollouts
from tinker_cookbook.rl import train

from quiesce import Config


class QueuedGroup(Group):
    def __init__(self, builder: Any, name: str, job: "QueuedRollouts") -> None:
        super().__init__(builder, name)
        self.job = job

    def logging_tags(self) -> Any:
        self.job.take(self.name)  # the trainer first asks for them when it trains on the group
        return self.builder.logging_tags()

    async def compute_group_rewards(self, *played: Any) -> Any:
        with self.job.dropped_on_failure(self.name):
            return await self.builder.compute_group_rewards(*played)


class QueuedRollouts(Rollouts):
    """Before each optimizer step, notes which groups a checkpoint of that step would still owe."""

    def __init__(self, config: train.Config, settings: Config | None = None) -> None:
        if config.remove_constant_reward_groups:
            raise ValueError("no hook tells which groups remove_constant_reward_groups removes")
        super().__init__(config, settings)
        self.size = (config.stream_minibatch_config or config.async_config).groups_per_batch
        self.notes = Path(config.log_path) / "queue"
        self.owed: dict[str, None] = {}  # in the order in which they were handed out
        self.taken: list[str] = []
        self.asked = self.drawn = 0  # batches of the data set, counted through all epochs

    def get_batch(self, index: int) -> list[Group]:
        groups = [] if self.asked else self.still_owed()
        self.asked += 1
        while self.drawn < self.asked:
            self.drawn += 1
            groups += self.groups(self.drawn)
        self.owed |= dict.fromkeys(group.name for group in groups)
        return groups

    def still_owed(self) -> list[Group]:
        self.notes.mkdir(exist_ok=True)
        self.asked = self.drawn = self.step
        if not (path := self.notes / f"{self.step}.json").exists():
            return []
        note = json.loads(path.read_text())
        self.drawn, owed = note["drawn"], note["owed"]
        batches = sorted({int(name.partition(".")[0]) for name in owed})
        return [group for batch in batches for group in self.groups(batch) if group.name in owed]

    def groups(self, batch: int) -> list[Group]:
        builders = self.dataset.get_batch((batch - 1) % len(self))
        groups = [QueuedGroup(builder, f"{batch}.{n}", self) for n, builder in enumerate(builders)]
        return [group for group in groups if not (self.notes / f"{group.name}.dropped").exists()]

    def take(self, name: str) -> None:
        if name in self.owed:
            del self.owed[name]
            self.taken.append(name)
        if len(self.taken) == self.size:
            self.step += 1
            note = {"drawn": self.drawn, "owed": list(self.owed)}
            (self.notes / f"{self.step}.json").write_text(json.dumps(note))
            # Before the weights change: a group keeps the weights that it began with.
            self.consumed(self.step, self.taken)
            self.taken = []

    async def execute(self, group: Any, policy: Any) -> Any:
        with self.dropped_on_failure(getattr(group, "name", "")):
            return await super().execute(group, policy)

    @contextmanager
    def dropped_on_failure(self, name: str) -> Iterator[None]:
        try:
            yield
        except BaseException:  # a grader's timeout arrives as a cancellation
            if self.catches_group_errors and name in self.owed:
                del self.owed[name]
                (self.notes / f"{name}.dropped").touch()
                self.forget([name])
            raise
