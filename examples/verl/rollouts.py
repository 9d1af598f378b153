"""quiesce in verl: rollouts run in verl's workers, and one Ray actor saves their histories."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

import ray
import transfer_queue as tq
from verl.experimental.agent_loop.tool_agent_loop import ToolAgentLoop
from verl.trainer.ppo.v1 import AgentLoopManagerTQ

from quiesce import Anchor, Config, Engine, FolderStore
from quiesce.local import LocalRollouts, play, recorded


class Loop(ToolAgentLoop):
    async def run(self, sampling_params: dict[str, Any], group: Any = None, **row: Any) -> Any:
        self.client, self.server_manager = self.server_manager, self
        loop, member = partial(super().run, sampling_params, **row), row["session_id"]
        if group is None:  # validation
            return await loop()
        return await play(ray.get_actor("quiesce"), f"{group}", member, loop, task=row["index"])

    async def generate(self, **call: Any) -> Any:
        request = [call["prompt_ids"], call["sampling_params"]]
        return await recorded(request, partial(self.client.generate, **call))


class Rollouts(LocalRollouts):
    async def start(self, verl: Any, step: int, done: set[int]) -> None:
        self.folder, self.at = Path(verl.trainer.default_local_dir), Anchor(step, "verl")
        config, store = Config(**verl.quiesce), FolderStore(self.folder / "snapshots")
        self.engine = Engine(config, store, [self], anchor=lambda: self.at, kept_anchors=self.kept)
        wanted = (lambda at: at.step <= step) if any(self.folder.glob("snapshots/snap*")) else None
        await self.engine.restore(anchor=wanted, if_none="start")  # never ahead of verl's resume
        self.forget(map(str, done))

    def kept(self) -> list[int]:
        return [int(path.parent.name.split("_")[-1]) for path in self.folder.glob("global_*/actor")]

    async def timer(self) -> None:
        async with self.engine.running():
            await asyncio.Future()

    async def trained(self, step: int, groups: list[int]) -> None:
        self.consumed(step, map(str, groups))
        if step in self.kept():
            async with self.engine.exclusive("trainer_save"):
                self.saved(step)
                self.at = Anchor(step, "verl")


class Manager(AgentLoopManagerTQ):
    def generate_sequences(self, prompts: Any) -> None:
        if "validate" in prompts:
            return super().generate_sequences(prompts)
        step, uids, queue = prompts["global_steps"] - 1, prompts["uid"], tq.kv_list()
        # A uid is random, so groups get numbers. In TransferQueue, verl's checkpoint includes them.
        last, groups = queue["quiesce"]["groups"]["at"] if "quiesce" in queue else (0, {})
        first = max(groups.values(), default=-1) + 1
        prompts["group"] = sent = [groups.setdefault(uid, n) for n, uid in enumerate(uids, first)]
        if not hasattr(self, "actor"):  # after a resume, verl first sends all unfinished groups
            kind = ray.remote(max_concurrency=10**6)(Rollouts)  # all rollouts may wait in it
            self.actor = kind.options(name="quiesce").remote()
            ray.get(self.actor.start.remote(self.config, step, {*range(first)} - {*sent}))
            self.timer = self.actor.timer.remote()
        elif step > last:  # groups leave the queue when they are trained on or filtered out
            gone = [groups.pop(uid) for uid in groups.keys() - queue["train"].keys()]
            ray.get([self.actor.trained.remote(step, gone), *ray.wait([self.timer], timeout=0)[0]])
        tq.kv_put("groups", "quiesce", tag={"at": (step, groups)})
        return super().generate_sequences(prompts)
