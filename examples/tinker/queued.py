"""Extra glue for `async_config`, where the trainer forgets its queue of groups when it resumes."""

import json
from pathlib import Path
from typing import Any

from rollouts import Group, Rollouts
from tinker_cookbook.exceptions import AllTrajectoriesFailedError
from tinker_cookbook.rl import train

from quiesce import Config


class QueuedGroup(Group):
    job: "QueuedRollouts"

    async def run(self, policy: Any) -> Any:
        try:
            return await super().run(policy)
        except Exception as error:
            is_always_skipped = isinstance(error, AllTrajectoriesFailedError)
            if is_always_skipped or self.job.config.effective_catch_group_errors():
                self.job.drop(self.name)
            raise

    async def cleanup(self) -> None:
        await self.loop.cleanup()  # the group is not consumed yet: it waits in the queue

    def logging_tags(self) -> list[str]:
        self.job.take(self.name)  # the trainer first reads the tags when it trains on the group
        return super().logging_tags()


class QueuedRollouts(Rollouts):
    """Before each optimizer step, records which groups are queued but not yet trained on."""

    def __init__(self, config: train.Config, settings: Config | None = None) -> None:
        if config.remove_constant_reward_groups:
            raise ValueError("Turn off remove_constant_reward_groups. No hook reports its effect.")
        super().__init__(config, settings)
        self.size = config.async_groups_per_step()
        self.notes = Path(config.log_path) / "queue"
        self.owed: dict[str, None] = {}  # groups not yet trained on, in the order they were queued
        self.taken: list[str] = []
        self.asked = self.drawn = 0  # batches requested and drawn, counted across all epochs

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
            # Report the step now: no hook runs between the weight update and its checkpoint.
            self.consumed(self.step, self.taken)
            self.taken = []

    def drop(self, name: str) -> None:
        del self.owed[name]
        (self.notes / f"{name}.dropped").touch()
        self.forget([name])
