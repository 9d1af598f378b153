"""A seed has the same effect in a run as in plain Python, and a replay reproduces it (W9)."""

import asyncio
import decimal
import multiprocessing
import os
import random
import secrets
import tempfile
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from random import seed as imported_seed

import numpy as np
import pytest
from attrs import evolve
from numpy.random import seed as imported_numpy_seed
from starlette.responses import JSONResponse

from quiesce.checks import virtual_time
from quiesce.replay.seeding import SeededGenerators
from quiesce.replay.steps import step
from quiesce.servers.resource.request_log import RequestLog
from quiesce.storage.journal.journal import Beginning, Fork, Journal, Record, truncated
from quiesce.util.json_values import json_of
from tests.gym_world import GymHarness, fence
from tests.unit.quiesce.replay.concurrent_rollouts import CHAT, ROLLOUTS, body, play, results
from tests.unit.quiesce.replay.support import ASK, restored, saved_at_the_model


def seed(value=7):
    random.seed(value)
    np.random.seed(value)


def draw():
    return [random.random(), random.gauss(), np.random.normal(), np.random.ranf()]


def entropy():
    return [
        uuid.uuid4().hex,
        secrets.token_hex(),
        os.urandom(8).hex(),
        random.Random().random(),
        np.random.default_rng().random(),
    ]


async def entropy_between_draws():
    imported_seed(7)
    imported_numpy_seed(7)
    entropy()
    return draw()


async def saved_states():
    states = random.getstate(), np.random.get_state()
    first = draw()
    random.setstate(states[0])
    np.random.set_state(states[1])
    entropy()
    repeats = await asyncio.to_thread(draw) == first
    random.setstate(random.Random(3).getstate())
    np.random.set_state(np.random.RandomState(3).get_state())
    return repeats


async def another_bit_generator():
    seed()
    original = np.random.get_bit_generator()
    np.random.set_bit_generator(np.random.PCG64())
    seed()
    drawn = await asyncio.to_thread(draw)
    np.random.set_bit_generator(original)
    return drawn


def draw_in_pool():
    with ThreadPoolExecutor(1) as pool:
        return [draw(), pool.submit(draw).result(), draw()]


async def threads():
    draw()
    await asyncio.to_thread(seed)
    return [await asyncio.to_thread(draw), draw(), await asyncio.to_thread(draw_in_pool)]


async def steps():
    step(seed)()
    drawn = [draw(), await asyncio.to_thread(step(draw)), step(draw_in_pool)()]
    return [*drawn, await step(threads)()]


async def pool_with_a_context_of_its_own():
    @step
    def divide():
        with ThreadPoolExecutor(1, "", decimal.setcontext, (decimal.Context(prec=3),)) as pool:
            return pool.submit(lambda: str(decimal.Decimal(random.random()) / 3)).result()

    seed()
    return divide()


async def live_and_replayed(tmp_path, before, after=draw):
    """Return what a loop draws around a model call, undisturbed and restored at that call."""

    async def loop(task, http):
        drawn = await before()
        await http.post("http://policy/v1/chat/completions", json=ASK)
        return [drawn, after()]

    world = GymHarness(tmp_path, loop)
    running, snapshot, saved = await saved_at_the_model(world)
    await world.release(fence(1))
    live = (await running).json()["result"]
    return live, (await restored(tmp_path, loop, snapshot, saved)).result


@pytest.mark.parametrize(
    "code",
    [
        entropy_between_draws,
        saved_states,
        another_bit_generator,
        threads,
        steps,
        pool_with_a_context_of_its_own,
    ],
)
async def test_seeded_numbers_are_those_of_plain_python(tmp_path, code):
    plain = [await code(), draw()]
    assert await live_and_replayed(tmp_path, code) == (plain, plain)


async def test_threads_get_their_numbers_again_if_a_replay_runs_them_in_another_order(tmp_path):
    leaders = [0, 0, 1]

    async def race():
        leader = leaders.pop(0)
        has_drawn = threading.Event()

        def work(number):
            if number != leader:
                has_drawn.wait()
            drawn = draw()
            has_drawn.set()
            return drawn

        seed()
        return await asyncio.gather(*(asyncio.to_thread(work, number) for number in range(2)))

    plain = [await race(), draw()]
    assert await live_and_replayed(tmp_path, race) == (plain, plain)


@pytest.mark.parametrize("counts", [(0, 1, 0), (0, 0, 1)])
async def test_draws_before_a_seed_need_not_be_repeated_in_a_replay(tmp_path, counts):
    counts = iter(counts)

    async def code():
        for _ in range(next(counts)):  # as when only the first rollout of a process fills a cache
            draw()
        seed()
        return [draw(), step(draw)(), draw(), await asyncio.to_thread(draw)]

    plain = [await code(), draw()]
    assert await live_and_replayed(tmp_path, code) == (plain, plain)


@pytest.mark.parametrize("seeds", [False, True])
def test_a_thread_that_keeps_drawing_lets_another_draw(seeds):
    generator = SeededGenerators(Journal(Record(Beginning.now(0, 0)))).of("random")
    has_begun = threading.Event()
    has_drawn = threading.Event()

    def long_draw(_):
        has_begun.set()
        time.sleep(0.002)  # This releases the GIL, as numpy does.
        return has_drawn.is_set()

    with ThreadPoolExecutor(1) as pool:
        busy = pool.submit(any, (generator.use("a", long_draw, seeds=seeds) for _ in range(2000)))
        has_begun.wait()
        generator.use("b", lambda _: has_drawn.set(), seeds=False)
    assert busy.result()


async def test_entropy_differs_between_runs_with_one_seed_and_is_replayed(tmp_path, monkeypatch):
    names = set()

    async def code():
        seed()
        names.add(tempfile.mktemp())
        drawn = entropy() + await asyncio.to_thread(entropy)
        seed(None)
        return drawn

    values = []
    for name in "ab":
        monkeypatch.setattr(tempfile, "_name_sequence", None)  # as in a new process
        (tmp_path / name).mkdir()
        live, replayed = await live_and_replayed(tmp_path / name, code)
        assert live == replayed
        values += live[0] + live[1]
    assert len(set(values)) == len(values)
    assert len(names) == 2


async def test_forked_processes_draw_their_own_entropy(tmp_path):
    async def loop(task, http):
        context = multiprocessing.get_context("fork")
        queue = context.SimpleQueue()
        seed()
        for _ in range(2):
            child = context.Process(target=lambda: queue.put([*entropy(), random.random()]))
            child.start()
            child.join()
        return len({*queue.get(), *queue.get()})

    assert (await GymHarness(tmp_path, loop).run()).result == await loop({}, None) == 12


async def test_tool_sessions_with_one_seed_share_their_numbers_but_not_their_entropy():
    async def app(scope, receive, send):
        if scope["path"] == "/reset":
            seed()
        await JSONResponse([entropy(), draw()])(scope, receive, send)

    seed()
    logs = [RequestLog(), RequestLog()]
    for path, plain in {"/reset": draw(), "/step": draw()}.items():
        scope = {"type": "http", "method": "POST", "path": path, "query_string": b"", "headers": []}
        replies = [json_of((await log.call_and_log(app, scope, b""))[0].body) for log in logs]
        assert replies[0][1] == replies[1][1] == plain
        assert set(replies[0][0]).isdisjoint(replies[1][0])
        logs[0] = RequestLog(logs[0].record().saved())
        await logs[0].replay(app, scope)


def test_handovers_follow_a_journal_that_is_saved_in_parts_truncated_or_forked():
    journal = Journal(Record(Beginning.now(0, 0)))
    generator = SeededGenerators(journal).of("random")
    generator.use("main", lambda own: own.seed(7), seeds=True)
    before = journal.record()
    journal.issue("tools", "POST", "/", "", model=False)
    for thread in "abc":
        generator.use(thread, random.Random.random, seeds=False)
    after = journal.record()
    assert before.then(after.since(before)) == after
    assert truncated(after, 0, 0) == before
    assert len(after.handovers[-1].rest) < 100
    fork = Journal(evolve(after, forks=(Fork("parent", 0, 0, "ab" * 33),)))
    assert SeededGenerators(fork).of("random").use("a", lambda own: own, seeds=False) is None


async def test_a_history_with_a_seed_of_32_bytes_draws_what_its_release_drew(tmp_path, monkeypatch):
    monkeypatch.setattr(Beginning, "now", lambda *times: Beginning("5eed" * 16, *times))

    def sample():
        return [os.urandom(2).hex(), random.randrange(1000), np.random.randint(1000)]

    async def code():
        unseeded = sample()
        seed()
        step(draw)()
        return [unseeded, sample(), await asyncio.to_thread(random.randrange, 1000)]

    released = [[["2932", 762, 642], ["e652", 970, 454], 848], ["9e26", 404, 630]]
    live, replayed = await live_and_replayed(tmp_path, code, sample)
    assert live == replayed == released


def test_what_a_running_step_has_drawn_is_not_drawn_again_after_a_restore(tmp_path):
    @step
    async def slow():
        await asyncio.sleep(10)
        number = random.random()
        await asyncio.sleep(60)
        return number

    async def loop(task, http):
        random.seed(7)
        work = asyncio.ensure_future(slow())
        await asyncio.sleep(11)
        await http.post(CHAT, json=body(task["name"]))
        await asyncio.sleep(3)
        later = random.random()
        return [await work, later]

    responses, _ = virtual_time.run(play(tmp_path / "job", lambda: loop, [len(ROLLOUTS)]))
    plain = random.Random(7)
    assert results(responses) == [([plain.random(), plain.random()], 1)] * len(ROLLOUTS)
