"""A declared environment whose state is not saved is replayed, as an undeclared one is."""

import asyncio
import os
import random
import string
import time
import uuid
from contextvars import Context, ContextVar

import pytest

from quiesce import checkpointed, step
from tests.unit.quiesce.replay.crashing import MODEL_S, Crashes, chat

TURNS = 5
MARKS = {"ran_again", "repeated_effects"}
CACHE = {}
GAME = ContextVar("game")  # It is no input of a step, so its change is not seen.


def keep_generator(game, _):
    game.numbers = (number for number in range(3))


# What a game does in its second call.
CAUSES = {
    "callback": lambda _, agent: agent.append("called"),
    "generator": keep_generator,
    "clock": lambda *_: time.time(),
}


class Game:
    def __init__(self, cause, is_seeded):
        self.cause = cause
        self.is_seeded = is_seeded
        self.seen = []

    def act(self, agent, calls):
        calls.append(len(self.seen))
        if self.is_seeded and not self.seen:
            random.seed(7)
        if len(self.seen) == 1:
            CAUSES[self.cause](self, agent)
        name = "".join(random.choices(string.ascii_letters, k=8))
        self.seen.append(f"{uuid.uuid4()} {random.random()} {name}")
        return self.seen[-1]


@checkpointed("act", leave_out=["calls"], complete=True)
class Blocking(Game):
    pass


@checkpointed("act", leave_out=["calls"], complete=True)
class Async(Game):
    async def act(self, agent, calls):
        await asyncio.sleep(0.01)
        return super().act(agent, calls)


CALLERS = {
    "on_loop": (Blocking, lambda act, *arguments: asyncio.sleep(0, act(*arguments))),
    "in_thread": (Blocking, asyncio.to_thread),
    "async": (Async, lambda act, *arguments: act(*arguments)),
}


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("cause", CAUSES)
@pytest.mark.parametrize("is_seeded", [False, True])
def test_a_replay_repeats_the_calls_from_the_first_without_a_state(
    tmp_path, cause, caller, is_seeded
):
    calls = {}

    async def agent(http, life):
        kind, call = CALLERS[caller]
        game = kind(cause, is_seeded)
        called_back = []
        for _ in range(TURNS):
            await chat(http, await call(game.act, called_back, calls.setdefault(life, [])))
        return game.seen, called_back

    played = Crashes(tmp_path, agent, 2.5 * MODEL_S, 1.5 * MODEL_S, kind=None)

    seen, called_back = played.reply.result
    assert seen == list(dict.fromkeys(played.prompts))
    assert called_back == ["called"] * (cause == "callback")
    assert not MARKS & played.reply.resumptions.keys()
    assert calls[2] == [1, 2, 3, 4]
    assert played.took_s < 2.5 * MODEL_S


@checkpointed("act", leave_out=["http"], complete=True)
class Simulated:
    async def act(self, http, turn):
        return await chat(http, f"user {turn}")


@pytest.mark.parametrize("crash_s", [0.5 * MODEL_S, 1.5 * MODEL_S, 2.5 * MODEL_S])
def test_a_method_that_calls_the_model_keeps_its_replies(tmp_path, crash_s):
    async def agent(http, _):
        user = Simulated()
        return [await chat(http, await user.act(http, turn)) for turn in range(2)]

    played = Crashes(tmp_path, agent, crash_s, kind=None)

    assert len(played.tokens) == 4
    assert len(played.prompts) <= 5
    assert not MARKS & played.reply.resumptions.keys()


@checkpointed("act", leave_out=["calls"], complete=True)
class Caching:
    def act(self, calls):
        calls.append(turn := getattr(self, "turn", 0))
        self.turn = turn + 1
        self.cache = CACHE
        return CACHE.setdefault("name", os.environ["NAME"])


@pytest.mark.parametrize(("name", "repeated"), [("old", [0]), ("new", [0, 0, 1, 2])])
def test_a_call_that_fills_a_cache_is_repeated_alone_if_it_ends_as_before(
    tmp_path, monkeypatch, name, repeated
):
    calls = {}

    async def agent(http, life):
        CACHE.clear()
        monkeypatch.setenv("NAME", name if life else "old")
        game = Caching()
        names = []
        for turn in range(3):
            names.append(game.act(calls.setdefault(life, [])))
            await chat(http, turn)
        return names

    played = Crashes(tmp_path, agent, 2.5 * MODEL_S, kind=None)

    assert played.reply.result == [name] * 3
    assert calls[1] == repeated


def test_a_call_that_has_changed_a_file_of_the_host_is_not_replayed(tmp_path):
    @checkpointed("act", complete=True)
    class Writing:
        def act(self, note):
            with (path := tmp_path / uuid.uuid4().hex).open("a") as file:
                file.write("x")
            note(path.read_text())

    async def agent(http, _):
        notes = []
        Writing().act(notes.append)
        await chat(http, 0)
        return notes

    played = Crashes(tmp_path, agent, MODEL_S / 2, kind=None)

    assert played.reply.result == ["x"]
    assert played.reply.resumptions.keys() >= MARKS


@pytest.mark.parametrize("is_logged", [True, False])
def test_plain_calls_do_not_find_what_a_lost_run_has_named_after_a_saved_id(tmp_path, is_logged):
    paths = []

    @checkpointed("reset", "act", complete=True)
    class Writing:
        def reset(self, note):
            self.path = tmp_path / uuid.uuid4().hex
            note("called")

        def act(self):
            with self.path.open("a") as file:
                file.write("x")
            return self.path.read_text()

    async def agent(http, life):
        game = Writing()
        game.reset([].append)
        paths.append(game.path)
        if life and not is_logged:  # The lost run has got further than its journal.
            Context().run(paths[0].write_text, "x")
        await chat(http, 0)
        text = game.act()
        await chat(http, 1)
        return text

    assert Crashes(tmp_path, agent, (0.5 + is_logged) * MODEL_S, kind=None).reply.result == "x"


@pytest.mark.parametrize("crashes_s", [[2.5 * MODEL_S], [0.5 * MODEL_S, 2 * MODEL_S]])
def test_plain_calls_do_not_add_twice_to_a_file_that_a_saved_call_has_emptied(tmp_path, crashes_s):
    path = tmp_path / "moves"

    @checkpointed("reset", "listen", "act", complete=True)
    class Writing:
        def reset(self):
            path.write_text("")

        def listen(self, note):
            note("called")

        def act(self):
            with path.open("a") as file:
                file.write("x")

    async def agent(http, _):
        game = Writing()
        game.reset()
        await chat(http, "ready")
        game.listen([].append)
        for turn in range(3):
            game.act()
            await chat(http, turn)
        return path.read_text()

    assert Crashes(tmp_path, agent, *crashes_s, kind=None).reply.result == "xxx"


@checkpointed("reset", "listen", "began_at")
class Timed:
    def __init__(self):
        self.began = time.time()

    def reset(self):
        pass

    def listen(self, note):
        note("called")

    def began_at(self):
        time.time()
        return self.began


@pytest.mark.parametrize("crash_s", [0.5 * MODEL_S, 1.5 * MODEL_S])
@pytest.mark.parametrize("calls_back", [False, True])
def test_a_method_that_reads_a_clock_finds_no_time_from_before_the_crash(
    tmp_path, calls_back, crash_s
):
    async def agent(http, _):
        game = Timed()
        began = game.began
        game.reset()
        if calls_back:
            game.listen([].append)
        await chat(http, 0)
        error_s = game.began_at() - began
        await chat(http, 1)
        return error_s

    played = Crashes(tmp_path, agent, crash_s, kind=None)

    assert played.reply.result == 0
    assert played.prompts == ["0", "1"]


def test_a_steps_call_of_an_object_that_is_no_longer_saved_is_not_lost(tmp_path):
    @checkpointed("act", complete=True)
    class Counting:
        moves = 0

        def act(self, note):
            note("called")
            self.moves += 1

    @step
    def move():
        GAME.get().act(str)

    async def agent(http, _):
        GAME.set(game := Counting())
        game.act([].append)
        move()
        await chat(http, 0)
        return game.moves

    assert Crashes(tmp_path, agent, MODEL_S / 2, kind=None).reply.result == 2


def test_a_closing_call_that_leaves_no_state_is_not_repeated(tmp_path):
    @checkpointed("act", close="close", complete=True)
    class Closing:
        def act(self):
            self.marks = MARKS
            return uuid.uuid4().hex

        def close(self):
            keep_generator(self, None)

    async def agent(http, _):
        game = Closing()
        await chat(http, game.act())
        game.close()
        await chat(http, "closed")

    played = Crashes(tmp_path, agent, 1.5 * MODEL_S, kind=None)

    assert len(played.prompts) == 2
    assert not MARKS & played.reply.resumptions.keys()
