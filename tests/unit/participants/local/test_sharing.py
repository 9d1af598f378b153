"""A look at the frames of threads does not count as a reference to a session's objects."""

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


def load(session, parts):
    holder = Holder(session, ())
    before = holder.parts()
    holder.set_parts(parts)
    sharing.reconnect(holder, before, None, returned_places=(), replaced=(), untouched=())


@pytest.fixture
def pool(monkeypatch):
    monkeypatch.setattr(sharing, "_MAX_LOAN_WAIT_S", 600)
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


def state_after(moves):
    return {"board": (board := Board(moves)), "visited": {board}}


@pytest.mark.parametrize("moves", [0, 1], ids=["unchanged", "changed"])
def test_state_loads_although_a_lent_frame_refers_to_a_part_of_it(pool, moves):
    session, reader = state_after(moves=0), Reader()
    pool.submit(reader.read, session)
    reader.has_begun.wait()
    with sharing.thread_frames():
        reader.may_return.set()
        loading = pool.submit(load, session, state_after(moves))
        wait([loading], timeout=1)
    loading.result()
    assert session["board"].moves == moves
    assert session["visited"] == {session["board"]}


def test_lending_frames_never_waits_for_another_thread(pool):
    def count_threads():
        with sharing.thread_frames() as frames:
            return len(frames)

    with sharing.thread_frames():
        assert pool.submit(count_threads).result() >= 2


def test_state_does_not_load_while_the_agent_refers_to_a_changed_part_of_it():
    session = {"board": Board(moves=0)}
    board = session["board"]
    with pytest.raises(sharing.Separated, match="board"):
        load(session, state_after(moves=1))
    assert board.moves == 0


def test_object_that_is_taken_out_during_the_count_is_seen_as_shared(monkeypatch):
    session, taken = state_after(moves=0), []
    board_ids, visited = {id(session["board"])}, weakref.ref(session["visited"])
    monkeypatch.setattr(sharing, "_wait_for_lent_frames", lambda: taken.append(visited().pop()))
    with pytest.raises(sharing.Separated, match="board"):
        load(session, state_after(moves=1))
    assert set(map(id, taken)) == board_ids
