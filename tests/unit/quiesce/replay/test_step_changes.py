"""A restore runs the steps again if one may have changed the values that it was given."""

import asyncio
import contextlib
import logging
import sqlite3
import threading
import weakref
from types import SimpleNamespace

import httpx
import numpy as np
import pytest

from quiesce import checkpointed, step
from quiesce.storage.journal.unrecorded import PROCESS
from tests.unit.quiesce.replay.crashing import Crashes, chat

MARKS = {"ran_again", "uncertain_session", "repeated_effects"}


def play(root, act, crash_after_s=15, kind=None):
    """Call `act(held)` before each of three turns. Return the number of its items and the marks."""

    async def agent(http, _):
        held = SimpleNamespace(world=SimpleNamespace(items=set()))
        for turn in range(3):
            with contextlib.suppress(KeyError):
                if asyncio.iscoroutine(done := act(held)):
                    await done
            await chat(http, turn)
        return len(held.world.items)

    played = Crashes(root, agent, crash_after_s, kind=kind)
    assert played.tokens[0] == 0
    return played.reply.result, MARKS & played.reply.resumptions.keys()


def add(held, *_):
    held.world.items.add(len(held.world.items))


async def add_async(held):
    add(held)


def add_and_raise(held):
    add(held)
    raise KeyError


def write_to_memory(_):
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.execute("create table items (item)")
        step(lambda: database.execute("insert into items values (1)").rowcount)()


class Shop(httpx.Client):
    def __init__(self, held):
        self.held = held

    def buy(self):
        add(self.held)


@checkpointed("take")
class Hand:
    def take(self, deck):
        return next(deck)


def read_from_file(_):
    with open(__file__) as file:
        step(file.readline)()


def read_from_cursor(_):
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        step(database.execute("select 1").fetchone)()


def add_by_rebinding(held):
    items = frozenset(held.world.items)

    @step
    def rebind():
        nonlocal items
        items |= {len(items)}

    rebind()
    held.world.items = items


@pytest.mark.parametrize(
    "act",
    [
        step(add),
        step(add_async),
        step(add_and_raise),
        lambda held: asyncio.to_thread(step(add), held),
        lambda held: step(lambda: add(held))(),
        lambda held: step(held.world.items.add)(0),
        lambda held: step(add)(held, ["long text" * 1000] * 10_000),
        add_by_rebinding,
        lambda held: step(lambda *, given=held: add(given))(),
        lambda held: step(lambda call: call())(lambda given=held: add(given)),
        lambda held: step(lambda: held.world)().items.add(0),
        lambda held: step(Shop(held).buy)(),
        read_from_file,
    ],
    ids=[
        "argument",
        "async",
        "raises",
        "thread",
        "closure",
        "self",
        "texts",
        "nonlocal",
        "default",
        "helper",
        "returned",
        "subclass",
        "file",
    ],
)
def test_a_restore_repeats_a_change(tmp_path, act):
    (calm := tmp_path / "calm").mkdir()
    undisturbed, _ = play(calm, act, crash_after_s=1000)
    assert play(tmp_path, act) == (undisturbed, {"ran_again"})


def test_a_rollout_that_runs_again_for_another_reason_repeats_the_change_too(tmp_path):
    assert play(tmp_path, step(add), kind=PROCESS) == (3, {"ran_again", "repeated_effects"})


def test_a_result_that_cannot_be_read_does_not_fail_its_step(tmp_path):
    work = step(lambda: [weakref.proxy(Hand())])
    assert play(tmp_path, lambda _: len(work()), crash_after_s=1000) == (0, set())


def test_a_result_that_cannot_be_read_does_not_fail_its_method(tmp_path):
    def take(_):
        return Hand().take(iter([[weakref.proxy(Hand())]]))

    assert play(tmp_path, take, crash_after_s=1000) == (0, set())


def test_a_rollout_without_a_crash_is_not_marked(tmp_path):
    assert play(tmp_path, step(add), crash_after_s=1000) == (3, set())


def test_a_step_that_only_uses_its_clients_and_locks_is_replayed(tmp_path):
    def depth(level):
        return level and depth(level - 1)

    @step
    def use(lock, log, *_):
        with lock:
            log.debug("used")
        return [depth(2), {}]

    with httpx.Client() as client:
        given = threading.Lock(), logging.getLogger("used"), client, np.zeros(1000), "x" * 10**7
        assert play(tmp_path, lambda _: use(*given)) == (0, set())


@pytest.mark.parametrize(
    "act",
    [
        lambda held: step(next)(add(held) for _ in range(1)),
        lambda _: step(np.zeros(10**7).fill)(1),
        write_to_memory,
        read_from_cursor,
        lambda _: step(len)(bytearray(10**8)),
        lambda _: step(bool)(httpx.AsyncClient(transport=httpx.ASGITransport(print))),
    ],
    ids=["opaque", "large", "database", "cursor", "bytes", "app"],
)
def test_a_restore_repeats_a_step_whose_inputs_cannot_be_read(tmp_path, act):
    assert play(tmp_path, act)[1] == {"ran_again"}


def test_a_method_is_called_again_if_its_argument_cannot_be_compared(tmp_path):
    async def agent(http, _):
        hand, deck = Hand(), (card for card in range(3))
        return [(hand.take(deck), await chat(http, turn))[0] for turn in range(3)]

    assert Crashes(tmp_path, agent, 15, kind=None).reply.result == [0, 1, 2]
