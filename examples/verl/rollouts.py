"""Adds quiesce to verl. Rollouts run in its workers, and one Ray actor saves their histories."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

import ray
import transfer_queue as tq
from verl.experimental.agent_loop.tool_agent_loop import ToolAgentLoop
from verl.trainer.ppo.v1 import AgentLoopManagerTQ

from quiesce.local import LocalJob, play, recorded


class Loop(ToolAgentLoop):
    async def run(self, sampling_params: dict[str, Any], group: Any = None, **row: Any) -> Any:
        self.client, self.server_manager = self.server_manager, self
        loop, member = partial(super().run, sampling_params, **row), row["session_id"]
        if group is None:  # validation rollouts are not saved
            return await loop()
        return await play(ray.get_actor("quiesce"), f"{group}", member, loop, task=row["index"])

    async def generate(self, **call: Any) -> Any:
        request = [call["prompt_ids"], call["sampling_params"]]
        return await recorded(request, partial(self.client.generate, **call))


class Job(LocalJob):  # runs as a Ray actor, in which all rollouts may be waiting at the same time
    def __init__(self, verl: Any) -> None:
        self.folder, self.restored = Path(verl.trainer.default_local_dir), asyncio.Event()
        super().__init__(self.folder / "snapshots", self.checkpoints)

    def checkpoints(self) -> list[int]:
        return [int(path.parent.name.split("_")[-1]) for path in self.folder.glob("global_*/actor")]

    async def run(self, step: int, done: set[int]) -> None:
        async with self.running(step):
            self.forget(map(str, done))
            self.restored.set()
            await asyncio.Future()

    async def until_restored(self) -> None:
        await self.restored.wait()

    async def trained(self, step: int, groups: list[int]) -> None:
        self.consumed(step, map(str, groups))
        if step in self.checkpoints():
            await self.after_checkpoint(step)


class Manager(AgentLoopManagerTQ):
    def generate_sequences(self, prompts: Any) -> None:
        if self.config.trainer.v1.trainer_mode == "sync":
            raise ValueError("Use an async trainer_mode. Sync does not checkpoint TransferQueue.")
        if "validate" in prompts:
            return super().generate_sequences(prompts)
        step, uids, queue = prompts["global_steps"] - 1, prompts["uid"], tq.kv_list()
        # Uids are random, so number the groups. The numbers go in TransferQueue, which verl saves.
        last, groups = queue["quiesce"]["groups"]["at"] if "quiesce" in queue else (0, {})
        first = max(groups.values(), default=-1) + 1
        prompts["group"] = sent = [groups.setdefault(uid, n) for n, uid in enumerate(uids, first)]
        if not hasattr(self, "actor"):  # after a resume, verl first sends all unfinished groups
            self.actor = ray.remote(name="quiesce", max_concurrency=10**6)(Job).remote(self.config)
            self.running = self.actor.run.remote(step, {*range(first)} - {*sent})
            ray.wait([self.running, self.actor.until_restored.remote()])
        elif step > last:  # groups leave the queue when they are trained on or filtered out
            gone = [groups.pop(uid) for uid in groups.keys() - queue["train"].keys()]
            ray.get(self.actor.trained.remote(step, gone))
        ray.get(ray.wait([self.running], timeout=0)[0])  # raises the actor's error, if it failed
        tq.kv_put("groups", "quiesce", tag={"at": (step, groups)})
        return super().generate_sequences(prompts)
