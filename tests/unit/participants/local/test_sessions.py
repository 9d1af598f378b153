import asyncio
import pickle
import random
import threading
import uuid
from fractions import Fraction
from functools import partial

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.local import checkpointed, play, recorded
from quiesce.storage.journal import binary_deltas
from tests.unit.participants.local.job import Dice, job_attempt


class Counter:
    def __init__(self):
        self.total, self.again = 0, self.add  # The bound method is a reference to the instance.

    def add(self, amount):
        self.total += amount + random.random()
        return self.total


@checkpointed("add")
class Plain(Counter):
    pass


@checkpointed("add")
@attrs.define
class Slotted:
    total: float = 0
    add = Counter.add


@checkpointed("add", leave_out=["lock"])
class Locked(Counter):
    def __init__(self):
        super().__init__()
        self.lock = threading.Lock()


@checkpointed("add")
class WithCodec(Counter):
    def __getstate__(self):
        return str(self.total)

    def __setstate__(self, state):
        self.total = float(state)


@checkpointed("add")
class Nested(Plain):
    def __init__(self):
        super().__init__()
        self.add(1)

    def add(self, amount):
        return super().add(amount)


@checkpointed("add", leave_out="lock")
class LockedToo(Plain):
    def __init__(self):
        super().__init__()
        self.lock = threading.Lock()


class Doubling(Plain):
    def add(self, amount):
        return super().add(amount), 2 * self.total


class Replacing(Locked):
    def __setstate__(self, state):
        self.__dict__ = state


class Wrapping(Locked):
    """A session whose pickled state wraps its `__dict__`, as a pydantic model's does."""

    def __getstate__(self):
        return {"__dict__": vars(self)}

    def __setstate__(self, state):
        self.__dict__ = state["__dict__"]


async def twice(store, loop, changed=None):
    """Return the loop's result before a save, and its result after the restore."""
    async with job_attempt(store) as first:
        before = await first.play(loop)
        await first.save()
    async with job_attempt(store) as second:
        return before, await second.play(changed or loop)


@pytest.mark.parametrize("kind", [Plain, Slotted, Locked, WithCodec, Nested, Doubling])
async def test_a_session_is_restored_with_its_replies(store, kind, caplog):
    async def loop():
        counter = kind()
        return counter.add(1), counter.add(amount=2), counter.total

    before, after = await twice(store, loop)
    assert (after, caplog.messages) == (before, [])


@pytest.mark.parametrize("kind", [Locked, LockedToo, Replacing, Wrapping])
async def test_a_restored_session_keeps_self_references_and_left_out_attributes(
    store, kind, caplog
):
    async def loop():
        counter = kind()
        lock = counter.lock
        counter.add(1)
        return counter.again.__self__ is counter, counter.lock is lock

    assert await twice(store, loop) == ((True, True), (True, True))
    assert caplog.messages == []


@checkpointed("ask")
class Quiz:
    def __init__(self, question, board=None):
        self.question, self.bonus, self.board = question, 1, board or []

    def ask(self):
        vars(self).pop("bonus", None)
        self.board.append(self.question)
        return self.question, len(self.board)


async def test_a_saved_session_is_matched_by_its_constructor_arguments(store):
    async def asks(quiz, seconds):
        await asyncio.sleep(seconds)
        return quiz.ask()[0], hasattr(quiz, "bonus")

    def loop(questions, *waits_s):
        return lambda: asyncio.gather(*map(asks, map(Quiz, questions), waits_s))

    _, after = await twice(store, loop("ab", 1, 2), loop("ab", 2, 1))
    assert after == [("a", False), ("b", False)]
    _, after = await twice(store, loop("ab", 1, 2), loop("xy", 1, 2))
    assert after == [("x", False), ("y", False)]


async def test_sessions_that_share_an_object_are_played_again(store, caplog):
    async def loop(turns):
        board = ["begin"]
        players = Quiz("a", board), Quiz("b", board)
        return [player.ask()[1] for _ in range(turns) for player in players]

    _, after = await twice(store, lambda: loop(1), lambda: loop(2))
    assert after == [2, 3, 4, 5]
    assert "changes a list in 'board', which other code refers to" in caplog.text


async def test_replies_that_repeat_the_conversation_do_not_take_quadratic_space(store):
    @checkpointed("step")
    class Chat:
        def __init__(self):
            self.tokens = []

        def step(self):
            self.tokens += random.choices(range(100_000), k=500)
            return random.random(), self.tokens, random.random()

    async def loop():
        chat = Chat()
        return [hash(str(chat.step())) for _ in range(60)]

    async with job_attempt(store) as first:
        before = await first.play(loop)
        await first.save()
    history = first.rollouts._histories["g/0"]
    (session,) = history.states.values()
    limit = 2 * len(pickle.dumps(random.choices(range(100_000), k=60 * 500)))
    assert sum(len(entry.outcome.body) for entry in history.journal.entries) < limit
    assert sum(len(state.delta) for state in session.states) < limit
    async with job_attempt(store) as second:
        assert await second.play(loop) == before


@given(st.lists(st.binary(max_size=200), max_size=8), st.data())
def test_a_delta_decodes_to_the_original_bytes(pieces, data):
    old = b"".join(pieces)
    new = b"".join(data.draw(st.lists(st.sampled_from([*pieces, b"new"]))))
    assert binary_deltas.decode(binary_deltas.encode(new, old), old) == new


async def test_a_thread_without_the_context_finds_its_rollout(store):
    async def loop():
        counter, totals = Plain(), []
        thread = threading.Thread(target=lambda: totals.append(counter.add(1)))
        thread.start()
        thread.join()
        return totals

    before, after = await twice(store, loop)
    assert after == before != []


async def test_other_arguments_do_not_get_the_saved_reply(store, caplog):
    async def loop(*amounts):
        counter = Plain()
        return [counter.add(amount) for amount in amounts]

    _, after = await twice(store, lambda: loop(1, 2), lambda: loop(1, 100))
    assert after[1] > 100
    assert "starts over: Plain.add is not called as in the saved rollout" in caplog.text
    _, after = await twice(store, lambda: loop(1, 2), lambda: loop(50))
    assert 50 < after[0] < 51


async def test_calls_in_another_order_do_not_get_the_saved_replies(store):
    async def loop(*amounts):
        counter = Plain()
        return [counter.add(amount) for amount in amounts]

    _, after = await twice(store, lambda: loop(1, 10, 100), lambda: loop(1, 100, 10))
    assert 101 < after[1] < 103


async def test_arguments_that_cannot_be_compared_are_trusted_only_until_a_new_reply(store):
    async def loop(prompt, amount):
        counter = Plain()
        counter.add(1)
        return counter.add(await recorded(prompt, lambda: asyncio.sleep(0, Fraction(amount))))

    before, after = await twice(store, lambda: loop("old", 10), lambda: loop("old", 100))
    assert after == before
    _, after = await twice(store, lambda: loop("old", 10), lambda: loop("new", 100))
    assert after > 100


@checkpointed("step", session=lambda _, state: state)
class Adder:
    def step(self, state):
        state["score"] += state["action"]
        return state["score"]


async def test_a_new_action_in_the_sessions_own_state_does_not_get_the_saved_reply(store):
    async def loop(prompt, action):
        state = {"score": 0, "action": 1}
        Adder().step(state)
        state["action"] = await recorded(prompt, lambda: asyncio.sleep(0, action))
        return Adder().step(state)

    assert await twice(store, lambda: loop("old", 10), lambda: loop("old", 100)) == (11, 11)
    assert await twice(store, lambda: loop("old", 10), lambda: loop("new", 100)) == (11, 101)


async def test_a_recorded_call_does_not_hide_a_session_that_it_uses_in_a_thread(store):
    async def loop(*amounts):
        counter, totals = Plain(), []

        async def add_in_a_thread(amount):
            thread = threading.Thread(target=lambda: totals.append(counter.add(amount)))
            thread.start()
            thread.join()

        for amount in amounts:
            await recorded(amount, partial(add_in_a_thread, amount))
        return totals

    before, after = await twice(store, lambda: loop(10), lambda: loop(10, 100))
    assert after[:1] == before
    assert after[1] > 110


async def test_a_start_over_resets_an_environment_created_outside_the_loop(store):
    async def loop(outer, amount):
        inner = Slotted()
        return outer.add(10), inner.add(1), inner.add(amount)

    old, new = Plain(), Plain()
    _, after = await twice(store, lambda: loop(old, 1), lambda: loop(new, 2))
    assert 10 < after[0] < 11


@checkpointed("execute", leave_out=["instance_id"], session=lambda *_, state, **__: state)
class SharedTool:
    async def execute(self, instance_id, seconds, **named):
        named["state"]["begun"] = named["state"].get("begun", 0) + 1
        await asyncio.sleep(seconds)
        named["state"].setdefault("throws", []).append(random.random())
        return named["state"]["throws"][-1]


async def test_a_shared_tool_saves_the_state_that_it_is_given_between_calls(store, caplog):
    tool = SharedTool()

    async def loop():
        state = {}
        first = await tool.execute(uuid.uuid4().hex, 1, state=state)
        await asyncio.gather(*(tool.execute("id", seconds, state=state) for seconds in (1, 9)))
        return first, state["begun"], len(state["throws"])

    async with job_attempt(store) as first:
        playing = [first.play(loop, member=member) for member in (0, 1)]
        await asyncio.sleep(5)
        await first.save()
        before = await asyncio.gather(*playing)
    async with job_attempt(store) as second:
        assert [await second.play(loop, member=member) for member in (0, 1)] == before
    assert caplog.messages == []


async def test_the_effects_of_a_cancelled_call_are_not_saved(store):
    tool = SharedTool()

    async def loop(limit_s):
        state = {}
        try:
            await asyncio.wait_for(tool.execute("id", 5, state=state), limit_s)
        except TimeoutError:
            await tool.execute("id", 1, state=state)
        return state["begun"]

    async def skips_it():
        await tool.execute("id", 1, state=(state := {}))
        return state["begun"]

    assert await twice(store, lambda: loop(1), skips_it) == (2, 1)


async def test_two_rollouts_cannot_share_a_session(store):
    dice = Dice()

    async def loop():
        dice.reset()
        await dice.step(1)

    async with job_attempt(store) as living:
        living.play(loop)
        with pytest.raises(ValueError, match=r"g/0 and g/1 use the same Dice.*session="):
            await living.play(loop, member=1)


async def test_a_session_that_cannot_be_pickled_is_played_again(store, caplog):
    async def loop():
        counter = Plain()
        counter.lock = threading.Lock()
        return counter.add(1) == counter.total

    assert await twice(store, loop) == (True, True)
    said, started_over = caplog.messages
    assert "starts over: Plain.add gave another reply" in started_over
    assert "sessions of Plain are not saved" in said
    assert "'lock' cannot be pickled" in said


async def test_a_rollout_starts_over_if_its_saved_state_cannot_be_loaded(
    store, caplog, monkeypatch
):
    async def loop():
        return WithCodec().add(1)

    monkeypatch.setattr(WithCodec, "__setstate__", lambda *_: 1 / 0)
    before, after = await twice(store, loop)
    assert after != before
    assert "the saved state of WithCodec cannot be loaded: ZeroDivisionError" in caplog.text


async def test_the_exception_of_a_call_is_saved_with_its_state(store):
    async def loop():
        counter = Plain()
        with pytest.raises(TypeError):
            counter.add("one")
        return counter.add(1)

    before, after = await twice(store, loop)
    assert after == before


async def test_an_environment_outlives_its_rollout(store):
    counter = Plain()
    async with job_attempt(store) as living:
        await play(living.rollouts, "g", 0, lambda: asyncio.sleep(0, counter.add(1)))
    assert counter.add(1) > 2


@pytest.mark.parametrize(
    ("wrap", "advice"),
    [
        (lambda: checkpointed(Counter), "name the methods"),
        (checkpointed, "name the methods"),
        (lambda: checkpointed("add", complete="yes"), "complete must be True or False"),
        (lambda: checkpointed("step")(Counter), "Counter has no plain method 'step'"),
    ],
)
def test_invalid_use_of_the_checkpointed_decorator_is_rejected(wrap, advice):
    with pytest.raises(ValueError, match=advice):
        wrap()
