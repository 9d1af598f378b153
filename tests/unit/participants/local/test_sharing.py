"""A declared environment gives the result of an undeclared one, and repeats no more calls."""

import asyncio
import dataclasses
import gc
import pickle
import random
import threading
import weakref
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.local import checkpointed
from quiesce.participants.local import references, set_layouts
from quiesce.participants.local.pickles import Holder
from quiesce.participants.local.run import Outcome
from quiesce.participants.local.sharing import Untrusted, load_alone
from quiesce.participants.local.states import Export, StateExporter
from tests.unit.participants.local.environments import STEPS
from tests.unit.participants.local.restores import NOTHING_REDONE, restored, turn

pytestmark = pytest.mark.usefixtures("clean_environments")


class Node:
    def __init__(self):
        self.parts = []

    def add(self, part):
        self.parts.append(part)


@dataclasses.dataclass(frozen=True)
class Tile:
    symbol: str


FLOOR = Node()
WALL = Tile("#")
START = (0, 0)
RULES = {"levels": [[1], [2]], "missing": object()}
REPORTED = []


@cache
def cached_list():
    return [7]


def report(move):
    REPORTED.append(move)


# -- any object graph ------------------------------------------------------------------------------


class Heap:
    """Registers, on which an environment and an agent each run their instructions."""

    def __init__(self):
        self.registers = [[], {}, Node()]

    def run(self, instructions, given=None):
        at = self.registers
        for name, first, second in instructions:
            one, other = at[first % 3], at[second % 3]
            if name == "new":
                at[first % 3] = [list, dict, Node, deque, set, partial(np.zeros, 1)][second % 6]()
            elif name == "constant":
                constants = [FLOOR, WALL, RULES["levels"][1], RULES["missing"]]
                at[first % 3] = constants[second % 4]
            elif name == "given":
                at[first % 3] = given
            elif name == "wrap":
                at[first % 3] = other.add if type(other) is Node else (other, second)
            elif name == "part" and (parts := parts_of(other)):
                at[first % 3] = parts[second % len(parts)]
            elif name in ("put", "count", "take") and not is_constant(one):
                change(one, name, other if name == "put" else second)
        return at[0]


class Environment(Heap):
    def step(self, instructions, given, returns):
        STEPS.append(1)
        first = self.run(instructions, given)
        return [None, first, {"seen": first}, repr(picture(first))][returns]


def is_constant(obj):
    owner = getattr(obj, "__self__", obj)
    return any(owner is each for each in (FLOOR, RULES["levels"][1]))


def parts_of(obj):
    if isinstance(obj, list | tuple | deque | set):
        return list(obj)
    if isinstance(obj, dict):
        return list(obj.values())
    return [obj.__self__] if callable(obj) else getattr(obj, "parts", [])


def change(obj, name, part):
    if type(obj) is set:
        if name == "take" and obj:
            obj.pop()
        elif name == "count":
            obj.update(range(part, 8 * part, 8))
    elif type(obj) is np.ndarray:
        obj += 1
    elif callable(obj):
        obj(part)
    elif type(obj) is dict:
        obj.popitem() if name == "take" and obj else obj.setdefault(len(obj), part)
    elif type(items := getattr(obj, "parts", obj)) in (list, deque):
        items.pop() if name == "take" and items else items.append(part)


def picture(*roots):
    """Return all that code can see of these objects, including which of them are the same."""
    known = [FLOOR, WALL, RULES["levels"][1], RULES["missing"]]

    def draw(obj):
        if obj is None or type(obj) in (int, str):
            return obj
        if type(obj) is not tuple and not callable(obj):
            if same := [at for at, other in enumerate(known) if other is obj]:
                return same
            known.append(obj)
        parts = obj.tolist() if type(obj) is np.ndarray else map(draw, parts_of(obj))
        return type(obj).__name__, *parts

    return [draw(root) for root in roots]


def play(turns, call):
    """Return what an agent sees, which passes objects to its environment and keeps its replies."""
    agent, environment, seen = Heap(), Environment(), []
    for own, instructions, passes, returns, reaches_in in turns:
        if reaches_in == "reads":
            agent.registers[2] = environment.registers[1]
        elif reaches_in == "writes":
            environment.registers[2] = agent.registers[1]
        arguments = {"given": agent.registers[0] if passes else None}
        agent.run(own, call(environment, instructions, arguments, returns))
        seen.append(picture(*agent.registers, *environment.registers))
    return seen


def plainly(environment, instructions, arguments, returns):
    return environment.step(instructions, returns=returns, **arguments)


class Saver:
    """Saves the state after each call, as long as that is possible, or skips the saved calls."""

    def __init__(self, saved=()):
        self.unreplayed = deque(saved)
        self.saved = []
        self.state = None

    def __call__(self, environment, instructions, arguments, returns):
        self.state = self.state or StateExporter(Holder(environment, ()), None, (), environment)
        if self.unreplayed:
            export, reply = self.unreplayed.popleft()
            loaded = self.state.restore(export, arguments)
            return loaded if export.has_reply else pickle.loads(reply)
        before = picture(arguments)
        self.state.begin_calls()
        outcome = Outcome(plainly(environment, instructions, arguments, returns))
        if None not in self.saved:
            try:
                export = self.state.export(outcome, arguments)
                is_saved = picture(arguments) == before  # The callers compare the arguments.
                self.saved.append((export, pickle.dumps(outcome.value)) if is_saved else None)
            except Untrusted:
                self.saved.append(None)
        return outcome.value


NAMES = ["new", "constant", "given", "wrap", "part", "put", "put", "count", "count", "take"]
INSTRUCTIONS = st.lists(
    st.tuples(st.sampled_from(NAMES), st.integers(0, 2), st.integers(0, 11)), max_size=6
)
TURNS = st.tuples(
    INSTRUCTIONS,
    INSTRUCTIONS,
    st.booleans(),
    st.integers(0, 3),
    st.sampled_from(["", "", "reads", "writes"]),
)


@settings(deadline=None, max_examples=300)
@given(st.lists(TURNS, min_size=1, max_size=6))
def test_any_object_graph_gives_the_same_result_from_any_saved_call(turns):
    gc.freeze()  # Otherwise each refused state would collect all that the tests have imported.
    try:
        check_restores(turns)
    finally:
        gc.unfreeze()


def check_restores(turns):
    expected = play(turns, plainly)
    first = Saver()
    assert play(turns, first) == expected
    saved = [each for each in first.saved if each is not None]
    for skipped in range(1, len(saved) + 1):
        STEPS.clear()
        assert play(turns, Saver(saved[:skipped])) == expected
        assert len(STEPS) == len(turns) - skipped


@settings(deadline=None)
@given(
    st.lists(st.tuples(st.sampled_from(["add", "drop", "pop", "merge"]), st.integers(-3, 300))),
    st.integers(0, 40),
)
def test_a_loaded_set_continues_as_the_saved_one_does(changes, saved_at):
    def apply(members, some):
        seen = []
        for name, number in some:
            if name == "add":
                members.add(number if number % 3 else (number, "text"))
            elif name == "merge":
                members |= set(range(0, number, 7))
            elif name == "drop":
                members -= set(range(number))
            elif members:
                members.pop()
            seen.append(list(members))
        return seen

    apply(members := set(), changes[:saved_at])
    loaded, layout = pickle.loads(pickle.dumps((members, set_layouts.layout_of(members))))
    assert layout is None or set_layouts.arrange(loaded, layout)
    assert apply(loaded, changes) == apply(members, changes)


# -- which states are saved ------------------------------------------------------------------------


@checkpointed("step")
class Scripted:
    """Runs the function `SCRIPTS[name]`, and returns a random number with its result."""

    kind = Node()

    def __init__(self, name, given=None):
        self.name = name
        self.given = given
        self.cells = [[0]]

    async def step(self, action):
        STEPS.append(action)
        result = SCRIPTS[self.name](self, action)
        if asyncio.iscoroutine(result):
            result = await result
        return result, random.random()


def keeps_constants(env, _):
    constants = [FLOOR, WALL, START, RULES["levels"][0], RULES["missing"], Scripted.kind]
    env.kept = getattr(env, "kept", constants)
    return all(one is other for one, other in zip(env.kept, constants, strict=True))


def pops_a_set(env, _):
    def free_cells():
        cells = set(range(0, 400, 7))
        cells -= set(range(330))
        return cells

    if not hasattr(env, "free"):
        env.free = free_cells()
        env.order = [cells.pop() for cells in [free_cells()] * 5]
    return env.free.pop() == env.order.pop(0)


def leaves_garbage(env, _):
    cells = env.cells = [[0], *env.cells]

    def visit(at):
        return at == len(cells) or visit(at + 1)

    return visit(0)


def catches_an_error(env, _):
    def check(cell):
        raise ValueError

    try:
        check(env.cells[0])
    except ValueError as error:
        kept = error  # It is in a cycle with this frame.
    env.cells[0].append(1)
    return bool(kept)


async def awaits_its_parts(env, _):
    env.cells, env.other = await asyncio.gather(asyncio.sleep(0, [[0]]), asyncio.sleep(0, {}))
    return True


def reads_what_it_was_given(env, _):
    env.level = env.given["levels"][0]
    return env.level is env.given["levels"][0]


def keeps_a_cached_object(env, _):
    env.kept = getattr(env, "kept", cached_list())
    return env.kept is cached_list()


class Wrapper:
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


def forwards_attributes(env, _):
    env.game = getattr(env, "game", Wrapper(Wrapper(Node())))
    return env.game.parts == []


SAVED = [
    forwards_attributes,
    keeps_constants,
    pops_a_set,
    leaves_garbage,
    catches_an_error,
    awaits_its_parts,
    reads_what_it_was_given,
]
SCRIPTS = {script.__name__: script for script in [*SAVED, keeps_a_cached_object]}


@pytest.mark.parametrize("name", [script.__name__ for script in SAVED])
async def test_no_call_is_repeated(store, name, caplog):
    async def loop():
        env = Scripted(name, rules := {"levels": [[1]]})
        return [await env.step(await turn(number)) for number in range(5)], env.given is rules

    (before, _), (after, is_same), rollouts = await restored(store, loop, after_s=3.5)
    assert (after[:3], [is_right for is_right, _ in after], is_same) == (
        before[:3],
        [True] * 5,
        True,
    )
    assert (len(STEPS), rollouts.counts(), caplog.messages) == (2, NOTHING_REDONE, [])


async def test_an_object_without_a_name_is_never_copied(store):
    async def loop():
        env = Scripted("keeps_a_cached_object")
        return [(await env.step(await turn(number)))[0] for number in range(5)]

    _, after, rollouts = await restored(store, loop)
    assert (after, rollouts.counts()["sessions_rerun"]) == ([True] * 5, 1)


@checkpointed("step")
class Reporting:
    def __init__(self, on_move):
        self.on_move = on_move

    def step(self, action):
        self.on_move(action)


@pytest.mark.parametrize("kind", ["method", "built-in", "partial", "closure", "function"])
async def test_a_callback_gets_every_call(store, kind):
    async def loop():
        REPORTED.clear()
        score = Node()
        callbacks = {
            "method": score.add,
            "built-in": score.parts.append,
            "partial": partial(Node.add, score),
            "closure": lambda move: score.add(move),
            "function": report,
        }
        env = Reporting(callbacks.pop(kind))
        for number in range(5):
            env.step(await turn(number))
        return score.parts + REPORTED

    _, after, rollouts = await restored(store, loop)
    assert (after, rollouts.counts()) == ([1] * 5, NOTHING_REDONE | {"sessions_rerun": 1})


# -- loading ---------------------------------------------------------------------------------------


def exporter(parts):
    vars(session := Node()).update(parts)
    return StateExporter(Holder(session, ()), None, (), session)


def test_what_a_connection_shares_is_no_part_of_the_state():
    def with_connection(parts):
        vars(session := Node()).update(parts)
        return StateExporter(Holder(session, ("connection",)), None, (), session)

    pool = []
    state = with_connection({"id": 7, "connection": {"pool": pool}})
    state.begin_calls()
    export = state.export(Outcome(None), {})
    (restored_state := with_connection({})).restore(export, {})
    assert vars(restored_state.holder.target)["id"] == 7


def test_a_state_with_the_id_of_its_own_object_is_not_saved():
    state = exporter({"unit": Node(), "hits": {}})
    state.begin_calls()
    state.export(Outcome(None), {})
    state.begin_calls()
    state.holder.target.hits[id(state.holder.target.unit)] = 1
    with pytest.raises(Untrusted, match="`id`"):
        state.export(Outcome(None), {})


def test_a_constant_that_differs_after_a_restart_is_noticed():
    state = exporter({"rules": (rules := {"size": 3})})
    state.begin_calls()
    export = state.export(Outcome(None), {})
    rules["size"] = 4
    with pytest.raises(Untrusted, match="'rules', which differs"):
        state.restore(export, {})
    load_alone(Holder(other := Node(), ()), export.data)
    assert other.rules == {"size": 3}


def test_a_pickle_of_an_earlier_release_keeps_what_is_shared():
    state = exporter({"task": (task := {"size": 3}), "board": (board := [])})
    saved = {"task": {"size": 3}, "board": [1], "turn": 1}
    data = pickle.dumps((saved, saved["board"], ("board",)))
    assert state.restore(Export(data, None, has_reply=True), {}) is board
    session = state.holder.target
    assert (session.task is task, session.board is board, board, session.turn) == (1, 1, [1], 1)
    with pytest.raises(Untrusted, match="'board', which differs"):
        state.restore(Export(pickle.dumps(saved | {"board": [1, 2]}), None), {})
    assert board == [1]


def test_frames_keep_nothing_alive_after_their_block():
    has_begun, may_return = threading.Event(), threading.Event()

    def read(session):
        board = session["board"]
        has_begun.set()
        may_return.wait()
        return board.parts

    board = weakref.ref((session := {"board": Node()})["board"])
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(read, session)
        has_begun.wait()
        with references.thread_frames():
            may_return.set()
            reading.result()
            session.clear()
            assert board() is not None
    assert board() is None
