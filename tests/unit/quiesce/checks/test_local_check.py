import asyncio
import os
import random
from functools import partial

import gymnasium
import pytest

from quiesce.local import checkpointed, recorded
from quiesce.testing import check_local_loop
from tests.unit.participants.local import environments
from tests.unit.participants.local.environments import STEPS, Gym, around

KINDS = {
    **environments.PARTIAL,
    **environments.COMPLETE,
    "false InGlobal": around(environments.InGlobal, complete=True),
    "false InSeededGenerator": around(environments.InSeededGenerator, complete=True),
}


@checkpointed("step", leave_out=["throws"])
class Throws:
    def __init__(self):
        self.throws = []

    def step(self, points):
        self.throws.append(random.random())
        return sum(self.throws)


async def game(make):
    env, seen = make(), []
    for _ in range(3):
        action = await recorded(repr(seen), lambda: asyncio.sleep(0, 1))
        seen.append(env.step(action))
    return seen


async def named(name):
    return await game(KINDS[name])


async def cart_pole():
    env = Gym(gymnasium.make("CartPole-v1"))
    return env.reset(), await game(lambda: env)


async def scores_a_global():
    await named("ordinary")
    return len(STEPS)


async def scores_its_pid():
    await named("ordinary")
    return os.getpid()


async def exits():
    os._exit(1)


async def fails():
    raise KeyError("no such task")


@pytest.mark.parametrize(
    ("loop", "cuts", "note"),
    [(cart_pole, 4, ""), (partial(named, "own Ez"), 3, "repeated")],
)
def test_a_correct_loop_passes(loop, cuts, note):
    report = check_local_loop(loop)
    assert [(cut.turn, cut.verdict) for cut in report.cuts] == [
        (n + 1, "exact") for n in range(cuts)
    ]
    assert all(note in cut.why and bool(cut.why) == bool(note) for cut in report.cuts)


@pytest.mark.parametrize(
    ("loop", "said"),
    [
        (partial(named, "false InGlobal"), "turn 1: wrong: the reply of call 2, .* is 1, not 2"),
        (partial(named, "false InSeededGenerator"), "turn 1: wrong: the reply of call 2"),
        (scores_a_global, "turn 3: wrong: the result is 0, not 3$"),
        (scores_its_pid, "wrong: the result is .* played alike differ too"),
        (exits, "ended unexpectedly"),
        (partial(game, Throws), "turn 1: started over: Throws.step gave another reply"),
        (fails, "(?s)fails without any restore.*no such task"),
    ],
)
def test_a_faulty_loop_fails_with_the_reason(loop, said):
    with pytest.raises(AssertionError, match=said):
        check_local_loop(loop)


def test_a_start_over_may_be_accepted():
    assert check_local_loop(partial(game, Throws), may_start_over=True).count("started over") == 3


@pytest.mark.anyio
async def test_it_can_be_called_from_an_async_test():
    assert check_local_loop(cart_pole).count("exact") == 4


def test_a_loop_that_no_process_can_import_is_refused():
    with pytest.raises(ValueError, match="a module-level function"):
        check_local_loop(lambda: named("ordinary"))
