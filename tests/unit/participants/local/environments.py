"""Counters that store their total in many ways. Each `step(points)` returns the running total."""

import copyreg
import dataclasses
import datetime
import enum
import logging
import random
import sqlite3
import subprocess
import sys
import tempfile
import threading
import uuid
from collections import defaultdict, deque
from pathlib import Path

import gymnasium
import numpy as np
from gymnasium.utils import EzPickle

from quiesce.local import checkpointed

GAME = "import sys\ntotal = 0\nfor line in sys.stdin: print(total := total + int(line), flush=True)"
TOTALS, STEPS, CLEANUPS = defaultdict(int), [], []  # STEPS lists every step that really ran.
PRIZES = {points: points for points in range(5000)}
total = 0


def new_process():
    """Reset the state that a crash would lose."""
    global total  # noqa: PLW0603
    total = InClass.total = 0
    TOTALS.clear()
    STEPS.clear()
    random.seed()
    while CLEANUPS:
        CLEANUPS.pop()()


class Tally:
    def __init__(self):
        self.total = 0

    def step(self, points):
        STEPS.append(points)
        self.total += points
        return self.total


class Around:
    def __init__(self):
        self.inner = self.make()

    def step(self, points):
        return self.inner.step(points)


def around(inner, **options):
    kind = type(f"Around{inner.__name__}", (Around,), {"make": inner, "__module__": __name__})
    return checkpointed("step", **options)(kind)


# -- their pickles are partial ---------------------------------------------------------------------


class Ez(Tally, EzPickle):
    __getstate__ = EzPickle.__getstate__

    def __init__(self):
        super().__init__()
        EzPickle.__init__(self)


class Reduced(Tally):
    def __reduce__(self):
        return Reduced, ()


class Registered(Tally):
    pass


copyreg.pickle(Registered, lambda _: (Registered, ()))


class Forgetful(Tally):
    def __setstate__(self, state):
        self.total = 0


class ForgetfulSlots:
    __slots__ = ("total",)
    __init__, step = Tally.__init__, Tally.step

    def __getstate__(self):
        return None, {"total": 0}


class ForgetsLater(Tally):
    def __getstate__(self):
        return {"total": min(self.total, 2)}


class DropsItsLock(Tally):
    def __init__(self):
        super().__init__()
        self.lock = threading.Lock()

    def __getstate__(self):
        return vars(self) | {"lock": None}

    def step(self, points):
        with self.lock:
            return super().step(points)


class Generator(random.Random):
    total, step = 0, Tally.step


class OnList(list):
    def step(self, points):
        self.append(points)
        return sum(self)


class Views:
    def __init__(self):
        self.board = np.zeros((2, 2), dtype=int)
        self.row = self.board[0]

    def step(self, points):
        self.row[0] += points
        return int(self.board.sum())


class Process:
    def __init__(self):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.game = subprocess.Popen([sys.executable, "-S", "-c", GAME], **pipes)
        CLEANUPS.append(self.game.communicate)

    def step(self, points):
        print(points, file=self.game.stdin, flush=True)
        return int(self.game.stdout.readline())


class LazyProcess:
    game = None

    def __getstate__(self):
        return {"game": None}

    def step(self, points):
        self.game = self.game or Process()
        return self.game.step(points)


class Database:
    def __init__(self):
        self.connection = sqlite3.connect(":memory:")
        self.connection.execute("create table moves (points)")
        CLEANUPS.append(self.connection.close)

    def step(self, points):
        self.connection.execute("insert into moves values (?)", [points])
        return self.connection.execute("select sum(points) from moves").fetchone()[0]


class Coroutine:
    def __init__(self):
        self.game = self.play()
        next(self.game)

    def play(self):
        points = 0
        while True:
            points += yield points

    def step(self, points):
        return self.game.send(points)


class InFile:
    def __init__(self):
        folder = tempfile.TemporaryDirectory()
        CLEANUPS.append(folder.cleanup)
        self.folder = folder.name

    def step(self, points):
        Path(self.folder, uuid.uuid4().hex).write_text(str(points))
        return sum(int(path.read_text()) for path in Path(self.folder).iterdir())


class InGlobal:
    def step(self, points):
        global total  # noqa: PLW0603
        total += points
        return total


def add(name, points):
    TOTALS[name] += points
    return TOTALS[name]


class InRegistry:
    def __init__(self):
        self.name = uuid.uuid4().hex

    def step(self, points):
        return add(self.name, points)


class InClass:
    total = 0

    def step(self, points):
        InClass.total += points
        return self.total


class InSeededGenerator:
    def __init__(self):
        random.seed(7)

    def step(self, points):
        drawn, again = random.random(), random.Random(7)
        return next((n for n in range(1, 9) if again.random() == drawn), None)


def own(kind, **options):
    """Return a subclass of `kind` that is itself the session, without a wrapper."""
    return checkpointed("step", **options)(type(kind.__name__, (kind,), {"__module__": __name__}))


PARTIAL = {
    **{f"own {kind.__name__}": own(kind) for kind in (Ez, Forgetful, LazyProcess, OnList, InClass)},
    **{
        f"around {kind.__name__}": around(kind)
        for kind in (
            *(Ez, Reduced, Registered, Forgetful, ForgetfulSlots, ForgetsLater, DropsItsLock),
            *(Generator, Views, LazyProcess, InFile, InGlobal, InRegistry, InSeededGenerator),
        )
    },
    **{
        f"left out {kind.__name__}": around(kind, leave_out=["inner"])
        for kind in (Tally, Process, Database, Coroutine)
    },
    "left out number": own(Tally, leave_out=["total"]),
    "unpicklable": own(Process),
}

# -- their pickles are complete --------------------------------------------------------------------


class Suit(enum.Enum):
    HEARTS = 1


@dataclasses.dataclass(frozen=True, slots=True)
class Card:
    suit: Suit
    dealt: datetime.datetime


class Ordinary(Tally):
    """A counter with unseeded generators, so only its saved state can continue it."""

    log = logging.getLogger(__name__)

    def __init__(self):
        super().__init__()
        self.generators = np.random.default_rng(), np.random.RandomState(), random.Random()
        self.board, self.cards, self.seen = np.zeros((3, 3)).T, deque(), set()
        self.rules, self.source = PRIZES, Path(__file__)

    def step(self, points):
        self.board += sum(one.random() for one in self.generators) + random.random()
        self.cards.append(Card(Suit.HEARTS, datetime.datetime.now(datetime.UTC)))
        self.seen.add(uuid.uuid4().hex)
        self.log.debug("a step")
        return super().step(PRIZES[points]), float(self.board.sum())


class Reconnects(Ordinary):
    def __init__(self):
        super().__init__()
        self.lock = threading.Lock()

    def __getstate__(self):
        return {name: part for name, part in vars(self).items() if name != "lock"}

    def __setstate__(self, state):
        vars(self).update(state, lock=threading.Lock())


class Tokenizer:
    def __init__(self):
        self.vocabulary, self.lock = {str(n): n for n in range(1000)}, threading.Lock()


class WithClients(Ordinary):
    def __init__(self):
        super().__init__()
        self.tokenizer, self.request_id = Tokenizer(), uuid.uuid4().hex


class WithProcess(Ordinary):
    def __init__(self):
        super().__init__()
        self.judge = Process()


class RegistryCodec(InRegistry):
    def __getstate__(self):
        return self.name, TOTALS[self.name]

    def __setstate__(self, state):
        self.name, TOTALS[self.name] = state

    def step(self, points):
        STEPS.append(points)
        return super().step(points), random.random()


COMPLETE = {
    "ordinary": own(Ordinary),
    "around ordinary": around(Ordinary),
    "own codec": own(Reconnects),
    "around a codec": around(Reconnects),
    "codec of a global": own(RegistryCodec),
    "stateless clients": own(WithClients, leave_out=["tokenizer", "request_id"]),
    "declared": own(WithProcess, leave_out=["judge"], complete=True),
}


@checkpointed("reset", "step")
class Gym(gymnasium.Wrapper):
    pass
