"""quiesce in SkyRL's fully asynchronous trainer: rollouts are saved between its checkpoints."""

import asyncio
from contextvars import ContextVar
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from skyrl.train.fully_async_trainer import FullyAsyncRayPPOTrainer, ResumeMode
from skyrl.train.generators.skyrl_gym_generator import SkyRLGymGenerator

from quiesce import Anchor, Config, Engine, FolderStore
from quiesce.local import LocalRollouts, play, recorded

TRAINER = ContextVar["Trainer"]("trainer")  # unset in evaluation


class Proxy(SimpleNamespace):
    def __getattr__(self, name: str) -> Any:
        return getattr(self.of, name)


class Client(Proxy):
    async def generate(self, ask: Any, **options: Any) -> Any:
        return await recorded(ask | {"cache_salt": None}, lambda: self.of.generate(ask, **options))


class Generator(SkyRLGymGenerator):
    async def agent_loop(self, *task: Any, **options: Any) -> Any:
        loop, which = super().agent_loop, options["trajectory_id"]
        if (trainer := TRAINER.get(None)) is None:
            return await loop(*task, **options)
        name = f"{trainer.epoch}/{which.instance_id}", which.repetition_id
        return await play(trainer.local, *name, lambda: loop(*task, **options), task=task)


class Trainer(FullyAsyncRayPPOTrainer):
    async def train(self) -> None:
        self.folder, self.loop = Path(self.cfg.trainer.ckpt_path), asyncio.get_running_loop()
        self.local, self.at, self.told, self.queue = LocalRollouts(), None, set(), asyncio.Lock()
        setup = Config(snapshot_attempt_interval_s="10m"), FolderStore(self.folder / "snapshots")
        self.engine = Engine(*setup, [self.local], anchor=lambda: self.at, kept_anchors=self.kept)
        if self.resume_mode is ResumeMode.LATEST:  # the one that SkyRL picks may be half written
            found = await self.engine.restore(if_none="start")
            self.at = found.anchor or Anchor(max(self.kept()), self.folder.name)
            self.resume_mode = ResumeMode.FROM_PATH if self.at.step else ResumeMode.NONE
            self.cfg.trainer.resume_path = str(self.folder / f"global_step_{self.at.step}")
        self.dispatch = Proxy(of=self.dispatch, save_weights_for_sampler=self.sync_weights)
        self._staleness_manager = Proxy(of=self._staleness_manager, acquire_submission_slot=self.go)
        async with self.engine.running():
            await super().train()

    async def go(self) -> None:
        TRAINER.set(self)
        async with self.queue:  # in the data's order, or a restart would admit other groups first
            await self._staleness_manager.of.acquire_submission_slot()

    async def sync_weights(self) -> None:
        await self.dispatch.of.save_weights_for_sampler()
        self.local.consumed(self.global_step, self.used() - self.told)
        self.told = self.used()

    def save_checkpoints(self) -> str:  # SkyRL calls it in a thread
        path = super().save_checkpoints()
        asyncio.run_coroutine_threadsafe(self.anchor(), self.loop).result()
        return path

    async def anchor(self) -> None:
        async with self.engine.exclusive("trainer_save"):
            self.local.forget(self.used())  # also those that no step took, at an epoch's end
            self.at = Anchor(self.global_step, self.folder.name)

    def used(self) -> set[str]:
        return {f"{self.epoch}/{i}" for i in self.async_train_dataloader.get_consumed_uids_list()}

    def kept(self) -> list[int]:  # SkyRL writes fully_async_state.pt last
        return [0, *(int(p.parent.name[12:]) for p in self.folder.glob("global_step_*/fully*.pt"))]
