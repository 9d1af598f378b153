"""A rollout that cannot be replayed runs again, and keeps its replies."""

import asyncio
import contextlib
import functools
import itertools
import random
import secrets
import string
import tempfile
import time
import uuid
from contextvars import Context
from pathlib import Path

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from quiesce.gym import step
from quiesce.participants.gym.protocol import wire
from quiesce.replay.context import current_run
from quiesce.storage.journal.unrecorded import CONNECTION, EVENT, NEW_PATH, PROCESS, WRITE
from tests.gym_world import code
from tests.harness.tally import Tally
from tests.unit.quiesce.replay.crashing import MODEL_S, Crashes, chat


def saying(*prompts_by_life):
    async def agent(http, life):
        return [await chat(http, prompt) for prompt in prompts_by_life[life]]

    return agent


@pytest.mark.parametrize(
    ("kind", "marks"),
    [
        (None, []),
        (WRITE, ["repeated_effects"]),
        (EVENT, ["ran_again"]),
        *((kind, ["ran_again", "repeated_effects"]) for kind in (PROCESS, CONNECTION, NEW_PATH)),
    ],
)
def test_equal_requests_get_their_saved_replies(tmp_path, kind, marks):
    played = Crashes(tmp_path, saying("aaba", "aaba"), 35, kind=kind)
    assert played.reply.result == played.tokens == [0, 1, 2, 3]
    assert played.reply.resumptions == dict.fromkeys(["restored", "regenerated", *marks], (3,))
    assert played.took_s == pytest.approx((4 if kind == CONNECTION else 1) * MODEL_S, abs=1)


@pytest.mark.parametrize("kind", [PROCESS, None])
@pytest.mark.parametrize(("prompts", "replies"), [("aXcd", [0, 3, 4, 5]), ("a", [0])])
def test_a_run_continues_live_from_its_first_difference(tmp_path, kind, prompts, replies):
    played = Crashes(tmp_path, saying("abcd", prompts), 35, kind=kind)
    assert played.reply.result == played.tokens == replies
    assert played.reply.resumptions["went_back"] == (1,)
    assert set(itertools.chain(*played.reply.resumptions.values())) == {1}


LANES = st.lists(st.text("abc", max_size=4), min_size=1, max_size=2)


@settings(max_examples=30, deadline=None)
@given(st.tuples(LANES, LANES, LANES), st.integers(1, 45), st.integers(1, 25), st.booleans())
@example(lanes=(["a"], ["b", "a"], [""]), first_s=1, then_s=11, own_io=False)
def test_the_sample_is_what_the_last_run_received(tmp_path_factory, lanes, first_s, then_s, own_io):
    async def agent(http, life):
        counts = []

        async def lane(prompts):
            turns = []
            for prompt in prompts:
                turns.append(turn := [prompt])
                turn.append(await chat(http, prompt))
                added = await http.post("http://tools/add", json={"n": ord(prompt)})
                counts.append(added.json()["count"])
                await asyncio.sleep(0.7)
            return turns

        by_lane = await asyncio.gather(*map(lane, lanes[life]))
        assert max(counts, default=0) == sum(map(ord, "".join(lanes[life])))
        return by_lane

    root = tmp_path_factory.mktemp("root")
    played = Crashes(root, agent, first_s, then_s, kind=PROCESS if own_io else None)
    sample = [[played.prompts[token], token] for token in played.tokens]
    assert sorted(itertools.chain(*played.reply.result)) == sorted(sample)
    for turns in played.reply.result:  # Only calls that overlap may change places.
        assert [turn for turn in sample if turn in turns] == turns
    assert len(set(played.tokens)) == len(played.tokens)


def test_a_crash_while_catching_up_loses_no_reply(tmp_path):
    async def agent(http, life):
        return [await asyncio.sleep(2, await chat(http, turn)) for turn in range(4)]

    assert Crashes(tmp_path, agent, 40, 1).tokens == [0, 1, 2, 3]


def test_a_task_that_gets_ahead_costs_the_others_nothing(tmp_path):
    async def lane(http, name, delay_s):
        await asyncio.sleep(delay_s)
        return [await chat(http, (name, turn)) for turn in range(5)]

    async def agent(http, life):
        return await asyncio.gather(lane(http, "a", 0), lane(http, "b", 1 + 100 * life))

    played = Crashes(tmp_path, agent, 25)
    assert len(played.prompts) == 10
    assert played.tokens == list(itertools.chain(*played.reply.result))


@pytest.mark.parametrize(("amounts", "applied"), [([1, 2, 4], 0), ([1, 8, 4], 3)])
def test_a_tool_session_goes_back_only_if_its_calls_differ(tmp_path, amounts, applied):
    async def agent(http, life):
        for turn, amount in enumerate(amounts if life else [1, 2, 4]):
            added = await http.post("http://tools/add", json={"n": amount})
            await chat(http, turn)
        return added.json()["count"]

    played = Crashes(tmp_path, agent, 25)
    assert (played.reply.result, played.tokens, played.applied) == (
        sum(amounts),
        [0, 1, 2],
        applied,
    )


@pytest.mark.parametrize("crashes_s", [(5,), (25,), (15, 15)])
def test_a_tool_that_is_not_saved_gets_all_calls_in_a_new_session(tmp_path, crashes_s):
    ids = []

    async def agent(http, life):
        ids.append(uuid.uuid4())
        counts = []
        for _ in range(4):
            await chat(http, counts)
            counts.append((await http.post("http://tools/add", json={"n": 1})).json()["count"])
        return counts

    played = Crashes(tmp_path, agent, *crashes_s, kind=None, codec=None)
    assert (played.reply.result, played.tokens) == ([1, 2, 3, 4], [0, 1, 2, 3])
    assert ids[-1] != ids[0]


def test_an_effect_after_the_last_snapshot_marks_the_row_too(tmp_path):
    async def agent(http, life):
        await saying("ab")(http, 0)
        current_run().note_unrecorded(WRITE, "writes")

    assert Crashes(tmp_path, agent, 15, kind=None).reply.resumptions["repeated_effects"] == (1,)


@pytest.mark.parametrize("crashes_s", [(), (30,), (30, 1), (15, 20)])
def test_a_time_limit_counts_the_saved_replies_and_own_work_once(tmp_path, crashes_s):
    async def agent(http, life):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(59):
                for turn in itertools.count():
                    await asyncio.wait_for(chat(http, turn), MODEL_S + 1)
                    await asyncio.sleep(2)

    assert Crashes(tmp_path, agent, *crashes_s).tokens == [0, 1, 2, 3, 4]


def test_a_saved_reply_does_not_use_up_the_time_limit_of_live_work(tmp_path):
    async def agent(http, life):
        loop = asyncio.get_running_loop()
        ended = asyncio.Event()
        loop.real_call_at(loop.real_time() + 2, ended.set)
        current_run().processes.add(ended, ended.is_set)
        await asyncio.gather(chat(http, "a"), asyncio.wait_for(ended.wait(), 3))
        await chat(http, "b")

    assert Crashes(tmp_path, agent, 15).tokens == [0, 1]


@pytest.mark.parametrize(("kind", "repeats_letters"), [(PROCESS, True), (CONNECTION, False)])
def test_what_may_name_something_outside_does_not_recur(tmp_path, kind, repeats_letters):
    drawn = []

    async def agent(http, life):
        drawn.append((uuid.uuid4(), time.time(), random.choices(string.ascii_letters, k=12)))
        return await saying("ab")(http, 0)

    Crashes(tmp_path, agent, 15, kind=kind)
    assert [old == new for old, new in zip(*drawn, strict=True)] == [False, False, repeats_letters]


@pytest.mark.parametrize("kind", [PROCESS, CONNECTION])
@pytest.mark.parametrize("is_step", [False, True])
def test_a_crash_is_no_second_chance(tmp_path, kind, is_step):
    games = []
    ids = []

    def deal():
        ids.append(uuid.uuid4())
        generators = random, random.Random(), np.random, np.random.default_rng()
        games.append([each.random() for each in (*generators, np.random.RandomState())])

    async def agent(http, life):
        for _ in range(2):
            (step(deal) if is_step else deal)()
        await saying("abc", "aXc")(http, life)  # After a difference, steps run again too.

    Crashes(tmp_path, agent, 25, kind=kind)
    assert games[0] != games[1]
    assert games[-2:] == games[:2]
    assert len(set(ids)) == len(ids) >= 4


def test_a_debug_file_beside_an_id_in_the_prompt_costs_no_turn(tmp_path, monkeypatch):
    async def agent(http, life):
        ticket = secrets.token_hex()
        for _ in range(3):
            Path("log").write_text(str(await chat(http, ticket)))  # noqa: ASYNC240

    monkeypatch.chdir(tmp_path)
    assert Crashes(tmp_path, agent, 25, kind=None).tokens == [0, 1, 2]


def test_a_folder_from_after_the_last_save_is_not_found_again(tmp_path):
    names = []

    async def agent(http, life):
        names.append(uuid.uuid4().hex)
        await saying("ab")(http, 0)
        if life and len(names) == 2:  # The lost run had got this far.
            Context().run((tmp_path / names[0]).mkdir)
        (tmp_path / names[-1]).mkdir()

    assert Crashes(tmp_path, agent, 15, kind=None).tokens == [0, 1]


@pytest.mark.parametrize(
    ("kind", "last", "executions"), [(PROCESS, "b", 1), (PROCESS, "X", 2), (CONNECTION, "b", 2)]
)
def test_a_step_is_repeated_if_the_run_may_need_its_effect(tmp_path, kind, last, executions):
    executed = Tally()

    async def agent(http, life):
        step(executed.append)(None)
        return await saying("abc", f"a{last}c")(http, life)

    played = Crashes(tmp_path, agent, 25, kind=kind)
    assert played.tokens == ([0, 1, 2] if last == "b" else [0, 2, 3])
    assert len(executed.items) == executions


class Box:
    def __init__(self, name):
        self.name = name

    def label(self):
        return self.name


@pytest.mark.parametrize(
    "echo",
    [
        lambda name: step(str)(Path(name)),
        lambda name: step(lambda: name)(),
        lambda name: step(lambda text=name: text)(),
        lambda name: step(Box(name).label)(),
        lambda name: step(Box.label)(Box(name)),
        lambda name: step(functools.partial(str, name))(),
    ],
)
def test_a_step_with_other_inputs_does_not_get_the_saved_result(tmp_path, echo):
    async def agent(http, life):
        name = uuid.uuid4().hex
        echoed = echo(name)
        await saying("ab")(http, 0)
        return echoed == name

    played = Crashes(tmp_path, agent, 15)
    assert (played.reply.result, played.tokens) == (True, [0, 1])


def test_a_step_accepts_inputs_that_cannot_be_printed(tmp_path):
    async def agent(http, life):
        values = [10**5000, "\ud800"]
        values.append(values)
        return step(len)(values)

    assert Crashes(tmp_path, agent).reply.result == 3


def test_a_call_that_timed_out_is_no_difference(tmp_path):
    executed = Tally()

    async def agent(http, life):
        step(executed.append)(None)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(chat(http, "slow"), 1)
        await saying("abc")(http, 0)

    assert Crashes(tmp_path, agent, 15).reply.resumptions["ran_again"] == (1,)
    assert len(executed.items) == 1


@pytest.mark.parametrize(("header", "applied"), [("x-session", 2), ("x-request-id", 1)])
def test_a_tool_gets_all_calls_under_a_new_session_id(tmp_path, header, applied):
    async def agent(http, life):
        http.headers[header] = uuid.uuid4().hex
        for turn in range(2):
            await chat(http, turn)
            added = await http.post("http://tools/add", json={"n": 1})
        return added.json()["count"]

    played = Crashes(tmp_path, agent, 15)
    assert (played.reply.result, played.tokens, played.applied) == (2, [0, 1], applied)


def test_a_tool_that_was_given_temporary_files_is_called_again(tmp_path):
    async def agent(http, life):
        with tempfile.TemporaryDirectory() as folder:
            await http.post("http://tools/add", json={"n": 1, "folder": folder})
            await saying("ab")(http, 0)

    played = Crashes(tmp_path, agent, 15, kind=None)
    assert (played.tokens, played.applied) == ([0, 1], 1)


def test_a_run_that_raises_while_catching_up_starts_over(tmp_path):
    async def agent(http, life):
        if life:
            raise FileExistsError
        await saying("ab")(http, 0)

    assert code(Crashes(tmp_path, agent, 15).response) == (409, wire.REPLAY_MISMATCH)
