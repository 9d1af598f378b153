"""Agents and trainers that several tests of local rollouts share."""

from __future__ import annotations

import asyncio
import pickle
import random
from types import SimpleNamespace

from quiesce.local import recorded

BATCH, WORKERS, STEPS = 2, 3, 5
TOKENS, TURNS = 200, 30


class AsynchronousTrainer:
    """A trainer whose workers keep playing rollouts while it trains.

    `batches` maps each step to its rollouts, each as its group and the policy versions that its
    turns were sampled from.
    """

    def __init__(self, living, turns_s, trained=()):
        self.living, self.turns_s, self.batches = living, turns_s, dict(trained)
        self.version, self.queue = len(self.batches), asyncio.Queue()
        done = {group for batch in self.batches.values() for group, _ in batch}
        self.prompts = (str(n) for n in range(BATCH * STEPS) if str(n) not in done)

    async def generate(self, seconds):
        version = self.version
        await asyncio.sleep(seconds)
        return version

    async def loop(self, group):
        turns_s = enumerate(self.turns_s[int(group)])
        return [await recorded(turn, lambda s=s: self.generate(s)) for turn, s in turns_s]

    async def work(self):
        for group in self.prompts:
            versions = await self.living.play(lambda group=group: self.loop(group), group)
            self.queue.put_nowait((group, versions))

    async def train(self, checkpoint_at=None):
        self.workers = [asyncio.create_task(self.work()) for _ in range(WORKERS)]
        while self.version < STEPS:
            batch = [await self.queue.get() for _ in range(BATCH)]
            await asyncio.sleep(3)
            self.version += 1
            self.batches[self.version] = batch
            self.living.rollouts.consumed(self.version, [group for group, _ in batch])
            if self.version == checkpoint_at:
                self.living.rollouts.saved(self.version)


def begun(living, groups):
    ended = []
    for group in groups:
        living.play(group=group).add_done_callback(lambda _, group=group: ended.append(group))
    return ended


def new_ids():
    return random.choices(range(70_000, 150_000), k=TOKENS)


async def converse(turns=TURNS, tool_calls=0):
    async def generate():
        await asyncio.sleep(1)
        return {"token_ids": tuple(new_ids()), "prompt_token_ids": list(ids)}

    async def tool():
        return random.randbytes(1100)

    ids, replies = new_ids(), []
    for _ in range(turns):
        replies.append(await recorded(len(replies), generate))
        ids += replies[-1]["token_ids"]
        for _ in range(tool_calls):
            await recorded("tool", tool)
    return replies


async def update(living, version, generations="finish"):
    async with living.engine.paused("weights", generations=generations) as held:
        await asyncio.sleep(0.125)
        if version is not None:
            await held.set_policy_version(version)


async def talk(living, turns=4):
    return [await living.model(turn) for turn in range(turns)]


def labels(living, group="g"):
    provenance = living.rollouts.provenance(group, 0)
    return provenance.policy_version, provenance.rolled_back


class Handle:
    """A fake Ray actor handle, which pickles arguments and results as a real one does."""

    def __init__(self, actor):
        self._actor = actor

    def __getattr__(self, name):
        async def remote(*arguments):
            result = await getattr(self._actor, name)(*pickle.loads(pickle.dumps(arguments)))
            return pickle.loads(pickle.dumps(result))

        return SimpleNamespace(remote=remote)
