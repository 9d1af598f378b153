"""A trainer that plays rollouts in its own process, small enough to be killed at every call."""

import asyncio
import random
from contextlib import asynccontextmanager
from itertools import count

from quiesce import Config, Engine, Saved
from quiesce.local import LocalRollouts, checkpointed, play, recorded

TURNS = 3


@checkpointed("reset", "step")
class Dice:
    """An unseeded environment, so only a saved session can continue it.

    `moves` counts the steps of all instances in this process.
    """

    moves = 0

    def reset(self):
        self.throws = [random.random()]
        return self.throws[0]

    async def step(self, action):
        Dice.moves += 1
        await asyncio.sleep(1)
        self.throws.append(action + random.random())
        return sum(self.throws)


class LocalRolloutsHarness:
    """An engine with local rollouts, and a model that never gives the same reply twice.

    `asked` lists the prompts that really reached the model.
    """

    replies = count()

    def __init__(self, store, **options):
        self.rollouts, self.asked, self.tasks = LocalRollouts(**options), [], []
        self.engine = Engine(Config(), store, [self.rollouts])

    async def model(self, prompt, seconds=1):
        async def generate():
            self.asked.append(prompt)
            await asyncio.sleep(seconds)
            return next(self.replies)

        return await recorded(prompt, generate)

    async def game(self, prompt="throw", turns=TURNS, seconds=1):
        dice = Dice()
        seen = [prompt, dice.reset()]
        for _ in range(turns):
            seen.append(await self.model(list(seen), seconds))
            seen.append(await dice.step(seen[-1]))
        assert seen[-1] == sum(dice.throws), "the session is not the one that gave the replies"
        return seen

    def play(self, loop=None, group="g", member=0, **options):
        playing = play(self.rollouts, group, member, loop or self.game, **options)
        self.tasks.append(asyncio.create_task(playing))
        return self.tasks[-1]

    async def save(self):
        assert isinstance(await self.engine.save(), Saved)


@asynccontextmanager
async def job_attempt(store, if_diverged="start_over", **options):
    """Yield a restored job. On exit, cancel its remaining tasks without saving, like a crash."""
    living, before = LocalRolloutsHarness(store, **options), asyncio.all_tasks()
    Dice.moves = 0
    await living.engine.restore(if_none="start", if_diverged=if_diverged)
    try:
        yield living
    finally:
        await living.engine.close()
        for task in (left := asyncio.all_tasks() - before):
            task.cancel()
        await asyncio.gather(*left, return_exceptions=True)
