"""An environment that its own hooks save still shares objects with the agent after a crash."""

import copy
from contextvars import Context

import cloudpickle
import pytest

from quiesce import checkpointed
from tests.unit.quiesce.replay.crashing import MODEL_S, Crashes, chat

TURNS = 5
CRASHES_S = [[1.5 * MODEL_S], [3.5 * MODEL_S], [0.5 * MODEL_S, 1.5 * MODEL_S]]


class Tile:
    pass


FLOOR = Tile()


class Scorer:
    def __init__(self):
        self.notes = []

    def note(self, text):
        self.notes.append(text)


@checkpointed("listen", "act", complete=True, leave_out=["executed"])
class Game:
    """From its fourth call on, it calls whatever `listen` or the constructor has got."""

    def __init__(self, listener=None, rules=()):
        self.listeners = {"first": [listener]}
        self.alias = listener
        self.rules = rules
        self.cells = (FLOOR, 1)
        self.turn = 0

    def __getstate__(self):
        return dict(vars(self))

    def __setstate__(self, state):
        vars(self).update(state)

    def listen(self, listener):
        self.alias = self.listeners["first"][0] = listener

    def act(self, executed):
        Context().run(executed.append, self.turn)
        self.turn += 1
        [listener] = self.listeners["first"]
        if self.turn > 3 and listener is not None:
            getattr(listener, "append", listener)(self.turn)
        return [listener is self.alias, self.cells[0] is FLOOR, len(self.rules)]


class OpaqueGame(Game):
    def __getstate__(self):
        return cloudpickle.dumps(vars(self))

    def __setstate__(self, state):
        vars(self).update(cloudpickle.loads(state))


LISTENERS = {
    "list": lambda scorer: scorer.notes,
    "method": lambda scorer: scorer.note,
    "builtin": lambda scorer: scorer.notes.append,
    "closure": lambda scorer: lambda turn: scorer.notes.append(turn),
}


@pytest.mark.parametrize("crashes_s", CRASHES_S)
@pytest.mark.parametrize("is_given_later", [False, True])
@pytest.mark.parametrize(
    ("kind", "listener"),
    [(Game, "list"), (Game, "method"), *((OpaqueGame, it) for it in LISTENERS)],
)
def test_a_call_changes_the_agents_object_and_not_a_copy(
    tmp_path, kind, listener, is_given_later, crashes_s
):
    executed = []

    async def agent(http, _):
        scorer = Scorer()
        game = kind() if is_given_later else kind(LISTENERS[listener](scorer))
        if is_given_later:
            game.listen(LISTENERS[listener](scorer))
        for turn in range(TURNS):
            assert game.act(executed) == [True, True, 0]
            await chat(http, turn)
        return scorer.notes

    played = Crashes(tmp_path, agent, *crashes_s, kind=None)

    assert played.reply.result == [4, 5]
    assert played.prompts == ["0", "1", "2", "3", "4"]
    assert executed[:4] == [0, 1, 2, 3]


@pytest.mark.parametrize("crashes_s", CRASHES_S)
@pytest.mark.parametrize("kind", [Game, OpaqueGame])
def test_a_call_sees_what_the_agent_has_changed_and_none_is_repeated(tmp_path, kind, crashes_s):
    executed = []

    async def agent(http, _):
        rules = []
        game = kind(rules=rules)
        seen = []
        for turn in range(TURNS):
            seen.append(game.act(executed)[-1])
            await chat(http, turn)
            rules.append(turn)
        return seen

    assert Crashes(tmp_path, agent, *crashes_s, kind=None).reply.result == [0, 1, 2, 3, 4]
    assert executed == [0, 1, 2, 3, 4]


@checkpointed("add", complete=True, leave_out=["executed"])
class Owner:
    def __init__(self, items):
        self.items = items

    def __getstate__(self):
        return copy.deepcopy(vars(self))

    def __setstate__(self, state):
        vars(self).update(state)

    def add(self, executed):
        Context().run(executed.append, len(self.items))
        self.items.append("item")
        return len(self.items)


def test_an_argument_that_only_the_environment_has_is_its_state(tmp_path):
    executed = []

    async def agent(http, _):
        owner = Owner([])
        for turn in range(TURNS):
            count = owner.add(executed)
            await chat(http, turn)
        return count

    assert Crashes(tmp_path, agent, 2.5 * MODEL_S, kind=None).reply.result == TURNS
    assert executed == [0, 1, 2, 3, 4]


def test_a_shared_object_that_a_hook_rebuilds_differently_is_not_loaded(tmp_path):
    class Rebuilding(Game):
        def __setstate__(self, state):
            vars(self).update(state, rules=["another"])

    async def agent(http, _):
        rules = []
        game = Rebuilding(rules=rules)
        for turn in range(TURNS):
            seen = game.act([])
            await chat(http, turn)
        return seen[-1]

    assert Crashes(tmp_path, agent, 1.5 * MODEL_S, kind=None).reply.result == 0
