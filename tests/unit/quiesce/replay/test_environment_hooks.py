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


class Hooked:
    def __getstate__(self):
        return cloudpickle.dumps(vars(self))

    def __setstate__(self, state):
        vars(self).update(cloudpickle.loads(state))


@checkpointed("take", "act", complete=True, leave_out=["action"])
class Anything(Hooked):
    def __init__(self, **attributes):
        vars(self).update(attributes)

    def take(self, task):
        self.rules = task["rules"]

    def act(self, action):
        return action(self)


def in_a_set():
    tile = Tile()
    game = Anything(tile=tile, tiles={tile})
    return lambda: [game.act(lambda it: it.tile in it.tiles), game.tile is tile]


def in_a_closure():
    rules = []
    game = Anything(rules=rules, count=lambda: len(rules))
    return lambda: [game.act(lambda it: it.count()), rules.append(1)]


def in_a_grid():
    game = Anything(grid={(0, 0): FLOOR})
    return lambda: game.act(lambda it: it.grid[0, 0] is FLOOR)


def part_of_an_argument():
    task = {"rules": []}
    game = Anything()
    game.take(task)
    return lambda: [game.act(lambda it: len(it.rules)), task["rules"].append(1)]


def assigned():
    game = Anything()
    game.rules = rules = []
    return lambda: [game.act(lambda it: len(it.rules)), rules.append(1)]


def read_and_then_changed():
    game = Anything(log=[])
    log = game.log
    return lambda: [game.act(lambda it: it.log.append(1)), len(log)]


def changed_and_then_read():
    game = Anything(log=[])
    game.act(lambda it: it.log.append(1))
    log = game.log
    return lambda: [game.act(lambda it: len(it.log)), log.append(1)]


@pytest.mark.parametrize("crashes_s", CRASHES_S)
@pytest.mark.parametrize(
    "make",
    [
        in_a_set,
        in_a_closure,
        in_a_grid,
        part_of_an_argument,
        assigned,
        read_and_then_changed,
        changed_and_then_read,
    ],
)
def test_any_way_of_sharing_gives_the_result_of_plain_python(tmp_path, make, crashes_s):
    async def agent(http, _):
        play = make()
        seen = []
        for turn in range(TURNS):
            seen.append(play())
            await chat(http, turn)
        return seen

    plain = make()
    played = Crashes(tmp_path, agent, *crashes_s, kind=None)

    assert played.reply.result == [plain() for _ in range(TURNS)]
    assert played.prompts == ["0", "1", "2", "3", "4"]


DECK = []


@checkpointed("draw", complete=True, leave_out=["executed"])
class Dealer(Hooked):
    def __init__(self):
        self.deck = DECK

    def __getstate__(self):
        return cloudpickle.dumps({"deck": self.deck})

    def draw(self, action, executed):
        Context().run(executed.append, action["turn"])
        self.last_action = action
        return self.deck.pop()


def test_a_global_that_changes_and_an_argument_that_a_hook_omits_repeat_no_call(tmp_path):
    executed = []

    async def agent(http, _):
        DECK[:] = range(TURNS)  # as a new process has it
        dealer = Dealer()
        cards = []
        for turn in range(TURNS):
            cards.append(dealer.draw({"turn": turn}, executed))
            await chat(http, turn)
        return cards

    assert Crashes(tmp_path, agent, 2.5 * MODEL_S, kind=None).reply.result == [4, 3, 2, 1, 0]
    assert executed == [0, 1, 2, 3, 4]
