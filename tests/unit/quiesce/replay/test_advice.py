"""Each warning about an environment, a step or a session goes away if its advice is followed."""

import asyncio
import dataclasses
import functools
import itertools
import json
import subprocess
import threading
import time

import cloudpickle
import httpx
import pytest
from starlette.applications import Starlette
from starlette.responses import JSONResponse

import quiesce
from quiesce import checkpointed, step
from quiesce.jobs.tools import named_tools
from quiesce.local import recorded
from quiesce.participants.gym.protocol import wire
from quiesce.participants.local import run
from quiesce.replay import advice, thread_clock
from quiesce.servers.resource import request_log
from quiesce.testing import replay
from tests import gym_world
from tests.unit.participants.local.job import job_attempt
from tests.unit.quiesce.checks.replay_check import loops
from tests.unit.quiesce.replay.crashing import MODEL_S, Crashes, chat

TURNS = 4
CACHE = {}
CALLS = []
client = httpx.Client()


@pytest.fixture(autouse=True)
def _warn_again(monkeypatch):
    monkeypatch.setattr(advice, "_warned", set())
    monkeypatch.setattr(run, "_warned", set())
    request_log._warn_of_readings.cache_clear()
    CALLS.clear()


def note_call():
    CALLS.append(None)


# -- environments and steps ----------------------------------------------------------------------


class Counter:
    def __init__(self):
        self.count = 0

    def add(self):
        note_call()
        self.count += 1
        return self.count


class WithLock(Counter):
    def __init__(self):
        super().__init__()
        self.lock = threading.Lock()


class WithClient(Counter):
    def __init__(self):
        super().__init__()
        self.client = client


class WithLambda(Counter):
    def __init__(self):
        super().__init__()
        self.rule = lambda: 1


class Wrapper:
    def __init__(self, inner):
        self.inner = inner

    def add(self):
        return self.inner.add()


class Hooks:
    def __getstate__(self):
        return cloudpickle.dumps(vars(self))

    def __setstate__(self, state):
        vars(self).update(cloudpickle.loads(state))


class Attaching(Counter):
    def attach(self):
        pass


class Caching(Counter):
    def add(self):
        CACHE[len(CACHE)] = "seen"
        return super().add()


class Commands(Counter):
    def add(self):
        return int(subprocess.check_output(["echo", str(super().add())]))


class ReadsClock(Counter):
    def add(self):
        self.at = time.monotonic()
        return super().add()


class ReadsElapsed(Counter):
    def add(self):
        self.at = quiesce.elapsed()
        return super().add()


@checkpointed("add")
@dataclasses.dataclass
class Data:
    count: int = 0
    add = Counter.add


@dataclasses.dataclass
class Child(Data):
    more: int = 0


@checkpointed("add")
@dataclasses.dataclass
class DeclaredChild(Data):
    more: int = 0


def declared(*bases, given=tuple, **options):
    """Return a function that makes an object of a declared subclass, and returns its `add`."""
    kind = checkpointed("add", **options)(type("Env", bases, {}))
    return lambda: kind(*given()).add


def with_argument():
    counter = Counter()
    return lambda: step(Counter.add)(counter)


def with_result():
    counts = [0]

    @step
    def added(count):
        note_call()
        return count + 1

    return lambda: counts.append(added(counts[-1])) or counts[-1]


def with_large(data):
    counts = itertools.count(1)
    return lambda: step(lambda count, _: note_call() or count)(next(counts), data)


LARGE = [[number] for number in range(5000)]


def with_large_global():
    counts = itertools.count(1)
    return lambda: step(lambda count: note_call() or LARGE[count][0])(next(counts))


MADE_OUTSIDE = Data()
WRAPPED = {"given": lambda: [WithLambda()]}
# Words of the advice, what provokes it, and what follows it.
ENVIRONMENTS = {
    "lock": ("`leave_out`", declared(WithLock), declared(WithLock, leave_out=["lock"])),
    "client": (
        "pass complete=True",
        declared(WithClient),
        declared(WithClient, leave_out=["client"], complete=True),
    ),
    "hooks": ("__setstate__", declared(WithLambda), declared(Hooks, WithLambda, complete=True)),
    "wrapper": (
        "__setstate__",
        declared(Wrapper, **WRAPPED),
        declared(Hooks, Wrapper, **WRAPPED, complete=True),
    ),
    "cache": ("outside of the session", declared(Caching), declared(Caching, complete=True)),
    "process": ("uses subprocess", declared(Commands), declared(Commands, complete=True)),
    "clock": ("`quiesce.elapsed()`", declared(ReadsClock), declared(ReadsElapsed)),
    "made outside": ("inside the agent", lambda: MADE_OUTSIDE.add, lambda: Data().add),
    "dataclass": ("declare that class too", lambda: Child().add, lambda: DeclaredChild().add),
    "step returns": ("return the new values", with_argument, with_result),
    "step as method": ("use `checkpointed`", with_argument, declared(Counter)),
    "large input": ("large data in globals", lambda: with_large(LARGE), with_large_global),
}


def play(root, make):
    async def agent(http, _):
        add = make()
        counts = []
        for turn in range(TURNS):
            counts.append(add())
            await chat(http, turn)
        return counts

    root.mkdir()
    return Crashes(root, agent, 2.5 * MODEL_S, kind=None).reply


@pytest.mark.parametrize("case", ENVIRONMENTS)
def test_advice_on_an_environment_or_a_step_works(tmp_path, caplog, case):
    words, before, after = ENVIRONMENTS[case]
    play(tmp_path / "before", before)
    assert words in caplog.text

    caplog.clear()
    CALLS.clear()
    advice._warned.clear()
    run._warned.clear()
    reply = play(tmp_path / "after", after)

    assert caplog.messages == []
    assert reply.result == [1, 2, 3, 4]
    assert len(CALLS) == TURNS
    assert "ran_again" not in reply.resumptions


def test_hooks_do_not_separate_an_argument_from_the_agent_that_holds_it(tmp_path):
    kind = checkpointed("add", complete=True)(type("Env", (Hooks, Wrapper), {}))

    def make():
        env = kind(inner := WithLambda())
        return lambda: env.add() and inner.count

    assert play(tmp_path / "root", make).result == [1, 2, 3, 4]


# -- the sessions of tools -----------------------------------------------------------------------

NUMBERS = itertools.count()


def write_file(request, folder):
    with (folder / request.headers[wire.ROLLOUT].replace("/", "-")).open("a") as file:
        subprocess.run(["printf", "x"], stdout=file, check=True)


REPLAYED = {"codec": None, "mode": "replay", "watches_effects": True}
# Words of the advice, what the tool adds to its responses, and the options that follow the advice.
TOOLS = {
    "varies": ("Give the server a codec", lambda *_: next(NUMBERS), {}),
    "effect, codec": ("To continue exactly, give it a codec", write_file, {}),
    "effect, forkable": ("pass forkable=True", write_file, REPLAYED | {"forkable": True}),
    "clock": ("Give it a codec", lambda *_: [time.time() for _ in range(9)], {}),
}


@pytest.mark.parametrize("case", TOOLS)
def test_advice_on_a_tools_sessions_works(tmp_path, caplog, monkeypatch, case):
    words, extra, options = TOOLS[case]

    class Tool(gym_world.Counter):
        counts = property(lambda self: vars(self).setdefault("own", {}), lambda *_: None)

        async def add(self, request):
            reply = await super().add(request)
            return JSONResponse(json.loads(reply.body) | {"extra": extra(request, tmp_path)})

    async def agent(http, _):
        counts = []
        for turn in range(TURNS):
            counts.append((await http.post("http://tools/add", json={"n": 1})).json()["count"])
            await chat(http, turn)
        return counts

    monkeypatch.setattr(gym_world, "Counter", Tool)
    monkeypatch.setattr(thread_clock, "MAX_READINGS", 5 if case == "clock" else 5000)
    for name in ("before", "after"):
        (tmp_path / name).mkdir()
    Crashes(tmp_path / "before", agent, 2.5 * MODEL_S, kind=None, **REPLAYED)
    assert words in caplog.text

    caplog.clear()
    request_log._warn_of_readings.cache_clear()
    reply = Crashes(tmp_path / "after", agent, 2.5 * MODEL_S, kind=None, **options).reply

    assert caplog.messages == []
    assert reply.result == [1, 2, 3, 4]
    assert "ran_again" not in reply.resumptions


async def test_a_command_can_be_replayed_once_it_is_in_a_step(tmp_path):
    async def command():
        return await (await asyncio.create_subprocess_exec("true")).wait()

    async def loop(work, _, http):
        return await loops.ask(http, str(await work()))

    old = await loops.finished(functools.partial(loop, lambda: asyncio.sleep(0, 0)), tmp_path)
    assert "Move it into a step" in (await replay(old, functools.partial(loop, command))).hint

    in_step = functools.partial(loop, step(command))
    assert (await replay(await loops.finished(in_step, tmp_path), in_step)).outcome == "same_result"


# -- arguments that are refused ------------------------------------------------------------------

APP = Starlette()
CODEC = gym_world.Counter()
URL = "http://shop"


def tool(*app, **options):
    return lambda: named_tools({"shop": quiesce.Tool(*app, **options)})


ARGUMENTS = {
    "no methods": ("name the methods", checkpointed, lambda: checkpointed("reset", "step")),
    "no attach": (
        "needs a method `attach",
        lambda: declared(Counter, mode="attach"),
        lambda: declared(Attaching, mode="attach"),
    ),
    "time limit": (
        "needs process=True",
        lambda: step(timeout_s=1),
        lambda: step(timeout_s=1, process=True),
    ),
    "app as URL": ("pass its URL", tool(APP, mode="attach"), tool(url=URL, mode="attach")),
    "app with codec": ("mode with a codec", tool(APP, mode="attach"), tool(APP, codec=CODEC)),
    "forkable": (
        "Remove its `codec`, `forkable`",
        tool(url=URL, mode="attach", forkable=True),
        tool(url=URL, mode="attach"),
    ),
    "URL as app": ("Pass its app", tool(url=URL), tool(APP, url=URL)),
    "URL attached": ('"attach" if', tool(url=URL), tool(url=URL, mode="attach")),
    "URL stateless": ('"stateless" if', tool(url=URL), tool(url=URL, mode="stateless")),
}


@pytest.mark.parametrize("case", ARGUMENTS)
def test_advice_on_an_argument_works(caplog, case):
    words, before, after = ARGUMENTS[case]
    try:
        before()
        message = caplog.text
    except ValueError as error:
        message = str(error)
    assert words in message

    caplog.clear()
    after()
    assert caplog.messages == []


# -- local rollouts ------------------------------------------------------------------------------


@checkpointed("add", session=lambda _, state: state)
class Shared:
    def add(self, state):
        note_call()
        state["count"] += 1
        return state["count"]


def with_own_state(shared=Shared()):  # noqa: B008
    return functools.partial(shared.add, {"count": 0})


def inside_recorded():
    add = Data().add
    add()

    async def call():
        return add() - 1

    return lambda: recorded("request", call)


LOCAL = {
    **{case: ENVIRONMENTS[case] for case in ("lock", "client", "hooks", "process")},
    "one each": ("one per rollout", lambda: MADE_OUTSIDE.add, lambda: Data().add),
    "session": ("checkpointed(session=...)", lambda: MADE_OUTSIDE.add, with_own_state),
    "close": ("remove these options", declared(Counter, close="add"), declared(Counter)),
    "recorded": ("outside of `recorded`", inside_recorded, lambda: Data().add),
}


async def play_locally(make):
    """Play two rollouts at once, save, and play them again. Return the results or errors."""

    async def loop():
        add = make()
        counts = []
        for _ in range(TURNS):
            count = add()
            counts.append(await count if asyncio.iscoroutine(count) else count)
            await asyncio.sleep(0)
        return counts

    store = quiesce.MemoryStore()
    for _ in range(2):
        async with job_attempt(store) as job:
            rollouts = (job.play(loop, member=member) for member in range(2))
            results = await asyncio.gather(*rollouts, return_exceptions=True)
            await job.save()
    return results


@pytest.mark.parametrize("case", LOCAL)
async def test_advice_on_a_local_rollout_works(caplog, case):
    words, before, after = LOCAL[case]
    results = await play_locally(before)
    assert words in f"{results} {caplog.text}"

    caplog.clear()
    CALLS.clear()
    run._warned.clear()
    assert await play_locally(after) == [[1, 2, 3, 4]] * 2
    assert caplog.messages == []
    assert len(CALLS) == 2 * TURNS
