"""A crash does not change whether a call counts as the retry of a failed one."""

import asyncio
import contextlib

import pytest
from attrs import evolve
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce.checks import virtual_time
from quiesce.participants.gym.protocol import wire
from quiesce.replay.context import current_run
from quiesce.storage.journal.journal import (
    REPLY,
    Beginning,
    Entry,
    Event,
    Failure,
    Record,
    as_unused,
    rewound,
    truncated,
)
from quiesce.storage.journal.saved_calls import calls_before_failure
from quiesce.storage.journal.unrecorded import PROCESS
from tests.gym_protocol import reply_of
from tests.gym_world import code
from tests.harness.model import MockModel
from tests.unit.quiesce.replay.crashing import Crashes
from tests.unit.quiesce.servers.agent.retry_world import CHAT, World

SECONDS = {"down": 3, "quick": 1, "slow": 30, "last": 60}
WAYS = pytest.mark.parametrize("kind", [None, PROCESS], ids=["replay", "rerun"])


class WithOutage(Crashes):
    @staticmethod
    def new_model(_):
        async def before(request):
            name = (await request.json())["model"]
            await asyncio.sleep(SECONDS[name])
            return JSONResponse({"error": "Overloaded"}, 503) if name == "down" else None

        return MockModel(before=before)


async def ask(http, model, prompt="Is that right?", after_s=0):
    await asyncio.sleep(after_s)
    body = {"model": model, "messages": [{"role": "user", "content": prompt}]}
    return (await http.post("http://policy/v1/chat/completions", json=body)).status_code


@WAYS
@pytest.mark.parametrize("other", ["quick", "slow"])
@pytest.mark.parametrize("first_s", [0, 1], ids=["failure first", "failure second"])
@pytest.mark.parametrize("crashes_s", [(), (2,), (10,), (2, 4.5), (2, 10), (10, 2), (50, 50)])
def test_a_parallel_call_that_comes_later_after_a_crash_is_no_retry(
    tmp_path, kind, other, first_s, crashes_s
):
    async def agent(http, life):
        for _ in range(life):  # A replay cannot keep its order after a new timer.
            await asyncio.sleep(0.1)
        failing = ask(http, "down", after_s=first_s)
        await asyncio.gather(failing, ask(http, other, after_s=5 if life else 0.5))
        return await ask(http, "last", "Done.")

    played = WithOutage(tmp_path, agent, *crashes_s, kind=kind)
    assert "no retry of it succeeded" in reply_of(played.response).error


@WAYS
@pytest.mark.parametrize("other", ["quick", "slow"])
@pytest.mark.parametrize("crashes_s", [(), (22,), (25,), (22, 10), (25, 2), (25, 10), (60, 20)])
def test_a_fallback_that_comes_sooner_after_a_crash_is_a_retry(tmp_path, kind, other, crashes_s):
    async def agent(http, life):
        statuses = [await ask(http, "down", after_s=0.1 if life else 20), await ask(http, other)]
        return [*statuses, await ask(http, "last", "Done.")]

    assert WithOutage(tmp_path, agent, *crashes_s, kind=kind).reply.result == [503, 200, 200]


async def overlap(http):
    """Make two calls at once. A rerun then keeps its saved replies even if their order changes."""
    await asyncio.gather(ask(http, "quick", "Ready?"), ask(http, "quick", "Steady?"))


async def in_task(call):
    return await asyncio.create_task(call)


async def with_limit(call):
    return await asyncio.wait_for(call, 1000)


async def gathered(call):
    [status] = await asyncio.gather(with_limit(call))
    return status


async def in_task_group(call):
    async with asyncio.TaskGroup() as group:
        task = group.create_task(call)
    return task.result()


async def in_wait(call):
    [task], _ = await asyncio.wait([asyncio.create_task(call)])
    return task.exception() or task.result()


async def directly(call):
    return await call


async def in_wait_for_gather(call):
    [status] = await asyncio.wait_for(asyncio.gather(call), 1000)
    return status


IN_SEQUENCE = pytest.mark.parametrize("wrap", [directly, in_task, with_limit])
WRAPPERS = pytest.mark.parametrize(
    "wrap", [directly, in_task, with_limit, gathered, in_task_group, in_wait, in_wait_for_gather]
)


@WAYS
@WRAPPERS
@pytest.mark.parametrize("was_sent", [False, True], ids=["not sent", "timed out"])
@pytest.mark.parametrize("crashes_s", [(4,), (4, 2), (4, 5), (4, 20)])
def test_a_parallel_call_that_was_answered_before_a_crash_is_no_retry(
    tmp_path, kind, wrap, was_sent, crashes_s
):
    async def failing(http, life):
        if was_sent and not life:
            await within(2, ask(http, "down"))
        return await wrap(ask(http, "down", after_s=0.1 if life or was_sent else 20))

    async def parallel(http, life):
        await asyncio.sleep(8 if life else 0.5)
        return await wrap(ask(http, "quick"))

    async def agent(http, life):
        for _ in range(life):
            await asyncio.sleep(0.1)
        await overlap(http)
        await asyncio.gather(failing(http, life), parallel(http, life))
        return await ask(http, "last", "Done.")

    played = WithOutage(tmp_path, agent, *crashes_s, kind=kind)
    assert "no retry of it succeeded" in reply_of(played.response).error


async def within(limit_s, call):
    with contextlib.suppress(TimeoutError):
        return await asyncio.wait_for(call, limit_s)


@IN_SEQUENCE
@pytest.mark.parametrize("timeouts", [1, 2, 3])
def test_the_fallback_for_a_call_that_timed_out_before_a_crash_is_a_retry(tmp_path, wrap, timeouts):
    async def agent(http, life):
        first = await within(2 if life < timeouts else 9, wrap(ask(http, "down")))
        return [first, await wrap(ask(http, "quick")), await ask(http, "last", "Done.")]

    assert WithOutage(tmp_path, agent, *[10] * timeouts).reply.result == [503, 200, 200]


@IN_SEQUENCE
def test_the_fallback_that_a_circuit_breaker_had_chosen_before_a_crash_is_a_retry(tmp_path, wrap):
    async def agent(http, life):
        await overlap(http)
        first = [await wrap(ask(http, "down"))] if life else []
        return [*first, await wrap(ask(http, "quick")), await ask(http, "last", "Done.")]

    assert WithOutage(tmp_path, agent, 10, kind=PROCESS).reply.result == [503, 200, 200]


@WAYS
def test_a_call_that_a_callback_starts_is_no_retry(tmp_path, kind):
    async def agent(http, life):
        await overlap(http)
        tasks = []
        timer = asyncio.get_running_loop().call_later(
            8 if life else 0.5, lambda: tasks.append(asyncio.create_task(ask(http, "quick")))
        )
        asyncio.current_task().add_done_callback(lambda _: timer.cancel())
        first = await ask(http, "down", after_s=0.1 if life else 20)
        await asyncio.sleep(10)
        return [first, await tasks[0], await ask(http, "last", "Done.")]

    played = WithOutage(tmp_path, agent, 4, kind=kind)
    assert "no retry of it succeeded" in reply_of(played.response).error


@pytest.mark.parametrize("wait", ["none", "later", "expired", "by another"])
def test_a_call_beside_one_in_the_background_is_no_retry(tmp_path, wait):
    async def agent(http, life):
        await overlap(http)
        first = asyncio.create_task(ask(http, "down", after_s=0 if life else 20))
        if wait == "expired":
            await asyncio.wait([first], timeout=0.1)
        others = [asyncio.create_task(directly(first))] if wait == "by another" else []
        await asyncio.sleep(8 if life else 0)
        second = ask(http, "quick")
        await (asyncio.gather(first, asyncio.create_task(second)) if wait == "later" else second)
        await asyncio.gather(*others)
        return [await first, await ask(http, "last", "Done.")]

    assert "no retry of it succeeded" in reply_of(WithOutage(tmp_path, agent, 4).response).error


@WAYS
@pytest.mark.parametrize("crashes_s", [(), (10,), (10, 10)])
def test_the_fallback_that_another_worker_sends_is_a_retry(tmp_path, kind, crashes_s):
    async def agent(http, _):
        has_failed = asyncio.Event()

        async def primary():
            status = await ask(http, "down")
            has_failed.set()
            return status

        async def backup():
            await has_failed.wait()
            return await ask(http, "quick")

        return [*await asyncio.gather(primary(), backup()), await ask(http, "last", "Done.")]

    assert WithOutage(tmp_path, agent, *crashes_s, kind=kind).reply.result == [503, 200, 200]


DOWN = 503, "Overloaded"
BROKEN = 500, "Internal Server Error"
REFUSED = 401, "Incorrect API key provided"


class Judges(World):
    """Its agent runs again whenever it goes back."""

    def __init__(self, root, agent, errors, routes="own"):
        """`errors` has those of each judge, by run. The last one stays."""
        self._agent, self._errors, self.life = agent, errors, -1
        self._routes = routes
        super().__init__(root, "tools", None)
        for name in ("first", "second", "other"):
            route = Route(f"/{name}{CHAT}", self.upstream.answer, methods=["POST"])
            self.counter.app.router.routes.append(route)

    async def _loop(self, _, http):
        async def judge(name, after_s=0):
            await asyncio.sleep(after_s)
            prompt = "Is it polite?" if name == "other" else "Is it right?"
            body = {"model": name, "messages": [{"content": prompt}]}
            route = f"/{name}{CHAT}" if self._routes == "own" else CHAT
            return (await http.post(f"http://tools{route}", json=body)).status_code

        self.life += 1
        current_run().note_unrecorded(PROCESS, "starts a process")
        await ask(http, "policy")
        return await self._agent(judge, self.life)

    async def _before(self, request):
        errors = self._errors.get((await request.json())["model"], [None])
        error = errors[min(self.life, len(errors) - 1)]
        return error and JSONResponse({"error": {"message": error[1]}}, error[0])


async def side_by_side(first, prepare, second):
    return await asyncio.gather(first, after(prepare, second))


async def after(prepare, call):
    await prepare
    return await call


async def as_they_complete(first, prepare, second):
    task = asyncio.create_task(first)
    for result in asyncio.as_completed([task, prepare]):
        if await result is None:
            status = await second
    return [await task, status]


async def beside_a_task_group(first, prepare, second):
    async with asyncio.TaskGroup() as group:
        task = group.create_task(first)
        status = await after(prepare, second)
    return [task.result(), status]


async def beside_a_gather(first, prepare, second):
    early = asyncio.gather(first)
    status = await after(prepare, second)
    return [*await early, status]


ROUTES = pytest.mark.parametrize("routes", ["own", "shared"])


@ROUTES
@pytest.mark.parametrize(
    "vote", [side_by_side, as_they_complete, beside_a_task_group, beside_a_gather]
)
@pytest.mark.parametrize(
    "errors",
    [{"first": [REFUSED]}, {"first": [DOWN, REFUSED]}, {"first": [REFUSED], "other": [DOWN, None]}],
    ids=["at once", "after its outage", "after another's outage"],
)
def test_a_parallel_vote_never_overcomes_a_refused_key(tmp_path, errors, vote, routes):
    async def agent(judge, life):
        await judge("other")
        return await vote(judge("first", 5), asyncio.sleep(7 if life else 3), judge("second"))

    async def main():
        world = Judges(tmp_path, agent, errors, routes)
        starts = {}, {"expect": "recovery"}, {"expect": "recovery"}
        return [code(await world.start(**how))[1] for how in starts]

    assert virtual_time.run(main()) == [wire.NEEDS_REPAIR] * 3


@ROUTES
@WRAPPERS
@pytest.mark.parametrize(
    ("error", "repaired"), [(BROKEN, "other"), (REFUSED, "other"), (REFUSED, "second")]
)
def test_a_fallback_stays_one_after_a_repair(tmp_path, wrap, routes, error, repaired):
    async def agent(judge, _):
        return [await wrap(judge("first")), await wrap(judge("second")), await judge("other")]

    async def main():
        world = Judges(tmp_path, agent, {"first": [error], repaired: [REFUSED, None]}, routes)
        assert code(await world.start())[1] == wire.NEEDS_REPAIR
        return (await world.start(expect="recovery")).json()["result"]

    assert virtual_time.run(main()) == [error[0], 200, 200]


@ROUTES
@pytest.mark.parametrize("error", [DOWN, BROKEN], ids=["503", "500"])
def test_a_fallback_that_began_as_a_hedge_costs_only_a_wait(tmp_path, routes, error):
    async def agent(judge, life):
        first = asyncio.create_task(judge("first", 0 if life else 5))
        await asyncio.wait([first], timeout=1 if life == 0 else 1000)
        return [await judge("second"), await first]

    async def main():
        world = Judges(tmp_path, agent, {"first": [error]}, routes)
        return (await world.start()).json()["result"], world.life

    assert virtual_time.run(main()) == ([200, error[0]], 1)


@pytest.mark.parametrize("error", [DOWN, REFUSED], ids=["outage", "key"])
def test_a_fallback_by_another_worker_stays_one_after_a_repair(tmp_path, error):
    async def agent(judge, _):
        has_failed = asyncio.Event()

        async def primary():
            status = await judge("first")
            has_failed.set()
            return status

        async def backup():
            await has_failed.wait()
            return await judge("second")

        return [*await asyncio.gather(primary(), backup()), await judge("other")]

    async def main():
        world = Judges(tmp_path, agent, {"first": [error], "other": [REFUSED, None]})
        assert code(await world.start())[1] == wire.NEEDS_REPAIR
        return (await world.start(expect="recovery")).json()["result"], world.life

    assert virtual_time.run(main()) == ([error[0], 200, 200], 1)


def journal_of(failed, *events):
    others = (Entry(number, "backup", "POST", "/", "") for number in (2, 3, 4))
    return Record(Beginning("", 0, 0), (failed, *others), events)


FAILED = Entry(1, "judge", "POST", "/", "", outcome=Failure("ConnectError", ""))


def test_the_journal_of_an_earlier_release_has_the_order_in_its_events():
    assert calls_before_failure(journal_of(FAILED, Event(REPLY, 1, 2, 0, 0)), FAILED) == ((1, 2),)


def test_a_failure_that_was_never_delivered_follows_all_saved_calls():
    assert calls_before_failure(journal_of(FAILED), FAILED) == ((1, 4),)


def test_a_call_that_a_rerun_repeats_keeps_the_order_of_its_original():
    saved = journal_of(as_unused(evolve(FAILED, preceded_by=((1, 2),))))
    repeat = evolve(FAILED, number=5, outcome=None)
    assert calls_before_failure(saved, repeat) == ((1, 2), (5, 5))
    in_flight = evolve(saved, entries=(*saved.entries, repeat))
    assert calls_before_failure(in_flight, repeat) == ((1, 2), (5, 5))


def test_a_new_call_after_going_back_does_not_precede_a_saved_failure():
    record = journal_of(evolve(FAILED, preceded_by=((1, 1), (3, 4))))
    assert truncated(record, 3, 0).entries[0].preceded_by == ((1, 1), (3, 3))
    assert truncated(record, 2, 0).entries[0].preceded_by == ((1, 1),)
    assert rewound(record, 1).entries[0].preceded_by == ()
