"""A look at the frames of threads does not count as a reference to a session's objects (E12)."""

import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from quiesce.participants.local import sharing
from quiesce.participants.local.pickles import Holder


class Board:
    def __init__(self, moves):
        self.moves = moves


class Reader:
    """Refers to a session's board in a variable, until it is told to return."""

    def __init__(self):
        self.has_begun, self.may_return = threading.Event(), threading.Event()

    def read(self, session):
        board = session["board"]
        self.has_begun.set()
        self.may_return.wait()
        return board.moves


def load_later_state(session):
    holder = Holder(session, ())
    before = holder.parts()
    holder.set_parts({"board": Board(moves=1)})
    sharing.reconnect(holder, before, None, returned_places=(), replaced=(), untouched=())


@pytest.fixture
def pool():
    gc.disable()
    with ThreadPoolExecutor(1) as pool:
        yield pool
    gc.enable()


def test_frames_keep_nothing_alive_after_their_block(pool):
    session, reader = {"board": Board(moves=0)}, Reader()
    board = weakref.ref(session["board"])
    reading = pool.submit(reader.read, session)
    reader.has_begun.wait()
    with sharing.thread_frames():
        reader.may_return.set()
        reading.result()
        session.clear()
        assert board() is not None
    assert board() is None


def test_state_loads_although_a_lent_frame_refers_to_a_part_of_it(pool):
    session, reader = {"board": Board(moves=0)}, Reader()
    pool.submit(reader.read, session)
    reader.has_begun.wait()
    with sharing.thread_frames():
        reader.may_return.set()
        loading = pool.submit(load_later_state, session)
        wait([loading], timeout=1)
    loading.result()
    assert session["board"].moves == 1


def test_state_does_not_load_while_the_agent_refers_to_a_changed_part_of_it():
    session = {"board": Board(moves=0)}
    board = session["board"]
    with pytest.raises(sharing.Separated, match="board"):
        load_later_state(session)
    assert board.moves == 0
