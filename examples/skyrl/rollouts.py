"""Adds quiesce to SkyRL's fully asynchronous trainer, to save rollouts between checkpoints."""

import asyncio
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from skyrl.train.fully_async_trainer import FullyAsyncRayPPOTrainer, ResumeMode
from skyrl.train.generators.skyrl_gym_generator import SkyRLGymGenerator

from quiesce.local import LocalJob, play, recorded

TRAINER = ContextVar["Trainer"]("trainer")  # unset during evaluation, which is not saved


class Proxy(SimpleNamespace):
    def __getattr__(self, name: str) -> Any:
        return getattr(self.of, name)


class Client(Proxy):
    async def generate(self, ask: Any, **options: Any) -> Any:
        request, call = ask | {"cache_salt": None}, partial(self.of.generate, ask, **options)
        return await recorded(request, call, repeat_if=lambda got: "abort" in got["stop_reasons"])


class Generator(SkyRLGymGenerator):
    async def agent_loop(self, *task: Any, **options: Any) -> Any:
        loop, which = partial(super().agent_loop, *task, **options), options["trajectory_id"]
        if (trainer := TRAINER.get(None)) is None:
            return await loop()
        group = f"{trainer.epoch}/{which.instance_id}"
        return await play(trainer.job, group, which.repetition_id, loop, task=task)


class Trainer(FullyAsyncRayPPOTrainer):
    async def train(self) -> None:
        if self.resume_mode is not ResumeMode.LATEST:
            raise ValueError("Set trainer.resume_mode=latest. The snapshot selects the checkpoint.")
        self.folder, self.loop = Path(self.cfg.trainer.ckpt_path), asyncio.get_running_loop()
        self.job = LocalJob(self.folder / "snapshots", self.checkpoints)
        self.dispatch = Proxy(of=self.dispatch, save_weights_for_sampler=self.sync_weights)
        self.admission, slots = asyncio.Lock(), self._staleness_manager
        self._staleness_manager = Proxy(of=slots, acquire_submission_slot=self.admit)
        async with self.job.running() as step:  # SkyRL's latest checkpoint may be incomplete
            self.resume_mode = ResumeMode.FROM_PATH if step else ResumeMode.NONE
            self.cfg.trainer.resume_path = str(self.folder / f"global_step_{step}")
            await super().train()

    def checkpoints(self) -> list[int]:
        last_files = self.folder.glob("global_step_*/fully_async_state.pt")
        return [int(path.parent.name.removeprefix("global_step_")) for path in last_files]

    async def admit(self) -> None:
        TRAINER.set(self)
        async with self.admission:  # keep the data's order, so a restart admits the same groups
            await self._staleness_manager.of.acquire_submission_slot()

    async def sync_weights(self) -> None:
        await self.dispatch.of.save_weights_for_sampler()
        self.job.consumed(self.global_step, self.used())

    def save_checkpoints(self) -> str:  # SkyRL calls it in a thread
        path = super().save_checkpoints()
        saved = self.job.after_checkpoint(self.global_step, self.used())
        asyncio.run_coroutine_threadsafe(saved, self.loop).result()
        return path

    def used(self) -> list[str]:
        return [f"{self.epoch}/{i}" for i in self.async_train_dataloader.get_consumed_uids_list()]
