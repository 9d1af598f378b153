"""A restored session has all of its state, or its calls are made again and compared."""

import asyncio
import copy
import dataclasses
import random
import subprocess
import sys
import threading
from collections import deque

import gymnasium
import numpy as np
import pytest
from gymnasium.envs.toy_text.frozen_lake import FrozenLakeEnv
from gymnasium.utils import EzPickle

from quiesce.local import checkpointed, recorded
from tests.unit.participants.local import environments
from tests.unit.participants.local.environments import COMPLETE, PARTIAL, STEPS, Gym, Tally, own
from tests.unit.participants.local.job import job_attempt
from tests.unit.participants.local.restores import NOTHING_REDONE, restored, turn

pytestmark = pytest.mark.usefixtures("clean_environments")


async def five_steps(env):
    return [env.step(await turn(number)) for number in range(5)]


@pytest.mark.parametrize("name", PARTIAL)
async def test_a_partial_pickle_is_not_trusted(store, name):
    before, after, rollouts = await restored(store, lambda: five_steps(PARTIAL[name]()))
    assert before == after == [1, 2, 3, 4, 5]
    assert rollouts.counts() == NOTHING_REDONE | {"sessions_rerun": 1}


@pytest.mark.parametrize("name", ["own Ez", "left out Process", "around ForgetsLater"])
async def test_a_partial_pickle_survives_one_restore_after_another(store, name):
    for _ in range(4):
        async with job_attempt(store) as living:
            playing = living.play(lambda: five_steps(PARTIAL[name]()))
            await asyncio.sleep(1.5)
            await living.save()
            assert await playing == [1, 2, 3, 4, 5]
            assert living.rollouts.counts()["started_over"] == 0


@pytest.mark.parametrize("name", COMPLETE)
async def test_a_complete_pickle_runs_no_step_again(store, name, caplog):
    before, after, rollouts = await restored(store, lambda: five_steps(COMPLETE[name]()))
    assert after[:3] == before[:3]
    assert [total for total, _ in after] == [1, 2, 3, 4, 5]
    assert (len(STEPS), rollouts.counts(), caplog.messages) == (2, NOTHING_REDONE, [])


@checkpointed("step", leave_out=["secret"])
class Riddle:
    def __init__(self):
        self.secret = [random.random()]

    def step(self, points):
        return self.secret[0]


async def test_a_different_reply_on_a_rerun_starts_the_rollout_over(store, caplog):
    before, after, rollouts = await restored(store, lambda: five_steps(Riddle()))
    assert len(set(after)) == 1
    assert after != before
    assert rollouts.counts() == NOTHING_REDONE | {"started_over": 1, "sessions_rerun": 1}
    provenance = rollouts.provenance("g", 0)
    assert "Riddle.step gave another reply" in provenance.started_over
    assert f"g/0 starts over: {provenance.started_over}" in caplog.text
    assert not provenance.restored


@checkpointed("step", "reset", leave_out=["throws"])
class Throws:
    def __init__(self):
        self.throws = []

    def reset(self):
        self.throws.clear()

    def step(self, points):
        self.throws.append(points)
        return len(self.throws), random.random()


async def test_an_environment_that_cannot_be_reset_is_refused_a_second_run(store):
    old, new = Throws(), Throws()
    with pytest.raises(ValueError, match=r"cannot start over: .*Create the environment inside"):
        await restored(store, lambda: five_steps(old), lambda: five_steps(new))


async def test_an_environment_that_resets_itself_may_start_over(store):
    async def loop(env):
        env.reset()
        return [count for count, _ in await five_steps(env)]

    old, new = Throws(), Throws()
    _, after, rollouts = await restored(store, lambda: loop(old), lambda: loop(new))
    assert (after, rollouts.counts()["started_over"]) == ([1, 2, 3, 4, 5], 1)


@checkpointed("step")
class AsksAProgram(Tally):
    def step(self, points):
        return super().step(int(subprocess.check_output([sys.executable, "-S", "-c", "print(1)"])))


@checkpointed("step")
class TellsAProgram(Tally):
    def step(self, points):
        subprocess.check_call([sys.executable, "-S", "-c", ""])
        return super().step(points)


@pytest.mark.parametrize(("kind", "steps"), [(AsksAProgram, 5), (TellsAProgram, 2)])
async def test_steps_run_again_only_if_they_read_from_another_process(store, kind, steps):
    await restored(store, lambda: five_steps(kind()))
    assert len(STEPS) == steps


@checkpointed("step", session=lambda _, state, __: state)
class SharedTool:
    def __init__(self):
        self.totals = {}

    def step(self, state, points):
        self.totals["mine"] = self.totals.get("mine", 0) + points
        return self.totals["mine"]


async def test_state_in_a_shared_instance_is_not_lost(store):
    async def loop():
        tool, state = SharedTool(), {}
        return [tool.step(state, await turn(number)) for number in range(5)]

    assert (await restored(store, loop))[1] == [1, 2, 3, 4, 5]


class Overlapping(environments.Ez):
    async def step(self, points):
        await asyncio.sleep(points)
        return super().step(points)


async def test_overlapping_calls_are_verified_before_the_first_is_skipped(store):
    kind = own(Overlapping)

    async def loop():
        env = kind()
        return [*await asyncio.gather(env.step(1), env.step(2)), await env.step(3)]

    before, after, rollouts = await restored(store, loop)
    assert (before, after, rollouts.counts()["started_over"]) == ([1, 3, 6], [1, 3, 6], 0)


class EzLake(FrozenLakeEnv, EzPickle):
    __getstate__ = EzPickle.__getstate__

    def __init__(self):
        super().__init__(map_name="8x8")
        EzPickle.__init__(self)


@pytest.mark.parametrize(
    ("make", "rerun"),
    [
        *[(name, 0) for name in ("CartPole-v1", "FrozenLake8x8-v1", "Blackjack-v1", "Acrobot-v1")],
        (lambda: gymnasium.wrappers.TimeLimit(EzLake(), 99), 1),
    ],
)
@pytest.mark.filterwarnings("ignore:np.append converted:FutureWarning")  # Acrobot, with NumPy 2.6
async def test_a_gymnasium_environment_continues_its_episode(store, make, rerun):
    async def loop():
        env = Gym(make() if callable(make) else gymnasium.make(make))
        return repr([env.reset(seed=3), *await five_steps(env)])

    before, after, rollouts = await restored(store, loop)
    assert after == before
    assert rollouts.counts() == NOTHING_REDONE | {"sessions_rerun": rerun}


# -- what the loop sees besides the replies --------------------------------------------------------


async def test_the_loop_reads_the_state_that_each_call_left(store):
    async def loop():
        env, totals = COMPLETE["ordinary"](), []
        for number in range(5):
            env.step(await turn(number))
            totals.append(env.total)
        return totals

    assert (await restored(store, loop))[1] == [1, 2, 3, 4, 5]
    assert len(STEPS) == 2


@checkpointed("reset", "step", "write")
class Chat:
    def __init__(self, messages=None):
        self.messages = [] if messages is None else messages

    def reset(self):
        return self.messages

    def step(self, points):
        self.messages.append(points)
        return len(self.messages)

    def write(self, messages):
        messages.append(1)


async def given_to_the_constructor():
    await five_steps(Chat(messages := []))
    return messages


async def returned_by_a_call():
    messages = (chat := Chat()).reset()
    await five_steps(chat)
    return messages


async def changed_by_the_loop():
    messages = (chat := Chat()).reset()
    for number in range(4):
        messages.append(await turn(number))
    return [1] * chat.step(1)


async def changed_as_an_argument():
    chat, messages = Chat(), []
    for number in range(5):
        await turn(number)
        chat.write(messages)
    return messages


@checkpointed("reset", "step")
class NestedChat:
    def __init__(self, messages=None):
        self.state = {"messages": [] if messages is None else messages, "turn": 0}

    def reset(self):
        return self.state["messages"]

    def step(self, points):
        self.state["turn"] += 1
        self.state["messages"].append(points)


async def nested_and_given_to_the_constructor():
    await five_steps(NestedChat(messages := []))
    return messages


async def nested_and_returned_by_a_call():
    messages = (chat := NestedChat()).reset()
    await five_steps(chat)
    return messages


async def nested_in_two_sessions():
    chats = [NestedChat(messages := []), NestedChat(messages)]
    del messages
    for number in range(5):
        chats[number % 2].step(await turn(number))
    return chats[0].reset()


async def nested_and_changed_only_by_the_loop():
    chat = NestedChat()
    chat.state["notes"] = notes = []
    await five_steps(chat)
    notes += [1] * 5
    return chat.state["notes"]


async def stepped_inside_a_recorded_call():
    chat = Chat()

    async def tool():
        return await asyncio.sleep(1, chat.step(1))

    for number in range(5):
        await recorded(number, tool)
    return chat.messages


@pytest.mark.parametrize(
    "loop",
    [
        given_to_the_constructor,
        returned_by_a_call,
        changed_by_the_loop,
        changed_as_an_argument,
        nested_and_given_to_the_constructor,
        nested_and_returned_by_a_call,
        nested_in_two_sessions,
        nested_and_changed_only_by_the_loop,
        stepped_inside_a_recorded_call,
    ],
)
async def test_an_object_that_the_loop_shares_with_its_session_stays_shared(store, loop):
    before, after, _ = await restored(store, loop)
    assert before == after == [1] * 5


@dataclasses.dataclass
class Score:
    points: float = 0.0


# For each kind of object: how to create one, how to add to it, and how to read its total.
KINDS = {
    "list": (list, list.append, sum),
    "dict": (dict, lambda it, n: it.update({len(it): n}), lambda it: sum(it.values())),
    "deque": (deque, deque.append, sum),
    "array": (lambda: np.zeros(1), np.ndarray.__iadd__, lambda it: it[0]),
    "instance": (Score, lambda it, n: setattr(it, "points", it.points + n), lambda it: it.points),
}


@checkpointed("step")
class Scorer:
    """A random environment, so running a step again would start the rollout over."""

    def __init__(self, kind, score, *, replaces):
        self.kind, self.state, self.replaces = kind, {"score": score}, replaces

    def step(self, _):
        if self.replaces:
            self.state["score"] = copy.deepcopy(self.state["score"])
        KINDS[self.kind][1](self.state["score"], random.random())
        return {"score": self.state["score"]}, 0.0


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("replaces", [False, True])
async def test_a_returned_object_is_shared_exactly_as_without_a_restore(store, kind, replaces):
    create, _, total = KINDS[kind]

    async def loop():
        env, seen = Scorer(kind, score := create(), replaces=replaces), []
        for number in range(5):
            returned = env.step(await turn(number))[0]["score"]
            assert (returned is score) != replaces
            assert returned is env.state["score"]
            seen.append((total(score), total(returned)))
        return seen

    before, after, rollouts = await restored(store, loop)
    assert (after[:3], rollouts.counts()) == (before[:3], NOTHING_REDONE)


@pytest.mark.parametrize("kind", [Chat, NestedChat])
async def test_a_session_that_copies_a_shared_object_never_changes_the_original(store, kind):
    class Copying(kind):
        def reset(self):
            vars(self).update(copy.deepcopy(vars(self)))

    async def loop():
        chat = Copying(messages := [])
        chat.reset()
        await five_steps(chat)
        return messages

    assert (await restored(store, loop))[1] == []


async def test_a_restore_does_not_rewrite_a_returned_object_that_has_not_changed(store):
    async def loop():
        chat = Chat(messages := [{"content": "task"}])
        first_id = id(messages[0])  # A reference would itself make the message shared.
        await turn(0)
        return chat.reset() is messages and id(messages[0]) == first_id

    assert (await restored(store, loop, after_s=1.5))[:2] == (True, True)


async def test_an_object_that_is_also_a_key_is_not_replaced_in_only_one_place(store):
    async def loop():
        chat = NestedChat()
        chat.state["player"] = player = Player()
        chat.state["moves"] = {player: 0}
        await five_steps(chat)
        return chat.state["player"] is player and player in chat.state["moves"]

    assert (await restored(store, loop))[1]


class Player:
    """It is hashed by identity."""


@checkpointed("step")
class Board:
    def __init__(self, rules):
        self.rules, self.cells = rules, np.zeros(3)
        self.player = {"moves": 0}
        self.players = [self.player]

    def step(self, points):
        self.cells += random.random()
        self.player["moves"] += 1
        return self.cells, self.players[0]["moves"]


async def test_shared_constants_and_returned_arrays_do_not_force_a_rerun(store):
    async def loop():
        env, seen = Board(rules := {"size": 3}), []
        for number in range(5):
            cells, moves = env.step(await turn(number))
            seen.append((cells[0], moves, env.rules is rules))
        return seen

    before, after, rollouts = await restored(store, loop)
    assert (after[:3], after[4][1:], rollouts.counts()) == (before[:3], (5, True), NOTHING_REDONE)


@checkpointed("step", session=lambda _, state: state)
class Dealer:
    def step(self, state):
        state["cards"].append(1)


@pytest.mark.parametrize(("held", "rerun"), [("timings", 0), ("cards", 1)])
async def test_the_loop_may_hold_parts_of_its_own_state(store, held, rerun):
    async def loop():
        state = {"cards": [], "timings": []}
        part = state[held]
        for number in range(5):
            state["timings"].append(random.random() * await turn(number))
            Dealer().step(state)
        return state["cards"] if held == "timings" else part

    _, after, rollouts = await restored(store, loop)
    assert (after, rollouts.counts()) == ([1] * 5, NOTHING_REDONE | {"sessions_rerun": rerun})


@dataclasses.dataclass
class Move:
    points: int


@checkpointed("step")
class Mover(Tally):
    def step(self, move):
        return super().step(move.points)


async def test_an_argument_that_is_not_json_is_compared_too(store):
    async def loop(points):
        env = Mover()
        return [env.step(Move(points * await turn(number))) for number in range(5)]

    _, after, _ = await restored(store, lambda: loop(1), lambda: loop(2))
    assert after == [2, 4, 6, 8, 10]


class Sample:
    def __init__(self):
        self.logprobs, self.lock = [-0.5], threading.Lock()

    def __reduce__(self):
        return object.__new__, (Sample,), {"logprobs": None}


async def test_a_reply_whose_pickle_omits_something_is_not_replayed(store):
    async def loop():
        return (await recorded(0, lambda: asyncio.sleep(1, Sample()))).logprobs

    assert (await restored(store, loop))[1] == [-0.5]
