"""Long lists are sent once and then as deltas. The receiver always has the full lists (W20)."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.deltas import (
    DeltaReceiver,
    DeltaSender,
    TrackedDict,
    expand_report,
    with_lists,
)

LISTS = st.dictionaries(st.sampled_from("abcde"), st.integers(0, 3))


class Said:
    """The sending side: a server's tracked lists and the DeltaSender that reports them."""

    def __init__(self) -> None:
        self.books = {
            "revisions": TrackedDict[int](),
            "continuations": TrackedDict[wire.Continuation](),
        }
        self.teller = DeltaSender(self.books)

    def becomes(self, revisions: dict[str, int]) -> None:
        lines = {name: wire.Continuation(1, name, 0, name, None, {}) for name in revisions}
        self.books["revisions"].replace_all(revisions)
        self.books["continuations"].replace_all(lines)

    def answer(self, known: str) -> wire.Report:
        return with_lists(wire.Report("open"), *self.teller.changes_since(known))


@given(
    st.lists(st.tuples(LISTS, st.sampled_from(["heard", "lost", "teller anew", "listener anew"])))
)
def test_the_receiver_has_the_latest_lists_despite_lost_messages_and_restarts(said):
    server, listener = Said(), DeltaReceiver()
    for revisions, event in said:
        server = Said() if event == "teller anew" else server
        listener = DeltaReceiver() if event == "listener anew" else listener
        server.becomes(revisions)
        answer = server.answer(listener.now)
        if event != "lost":
            heard = expand_report(answer, listener)
            assert heard.revisions == revisions
            continued = {continuation.rollout_id for continuation in heard.continuations}
            assert continued == revisions.keys()


def test_only_changes_are_sent():
    server, listener = Said(), DeltaReceiver()
    server.becomes({"a": 1, "b": 1, "c": 1})
    expand_report(server.answer(""), listener)
    server.becomes({"a": 1, "b": 2})
    answer = server.answer(listener.now)
    assert answer.revisions == {"b": 2}
    assert answer.delta.gone == {"revisions": ("c",), "continuations": ("c",)}


def test_a_delta_against_an_unknown_version_is_refused():
    with pytest.raises(Refused, match=wire.UNKNOWN_DELTA):
        DeltaReceiver().apply({"revisions": {}}, wire.Delta(since="before", now="after"))


CHANGES = st.lists(
    st.one_of(
        st.tuples(st.just("put"), st.sampled_from("abc"), st.integers(0, 2)),
        st.tuples(st.just("drop"), st.sampled_from("abc")),
        st.tuples(st.just("replace_all"), LISTS),
        st.tuples(st.just("read")),
    )
)


@given(CHANGES)
def test_a_reader_of_a_tracked_dict_misses_no_change(changes):
    """A copy to which the reported changes are applied always equals the original."""
    book, copy = TrackedDict[int](), dict[str, int]()
    news = book.changes()
    for what, *arguments in [*changes, ("read",)]:
        if what != "read":
            getattr(book, what)(*arguments)
            continue
        for name in news:
            copy.pop(name, None)
            if name in book.entries:
                copy[name] = book.entries[name]
        news.clear()
        assert copy == book.entries


def test_an_unchanged_entry_is_not_reported_as_a_change():
    book = TrackedDict[int]()
    book.replace_all({"a": 1, "b": 1})
    news = book.changes()
    assert list(news) == ["a", "b"]
    news.clear()
    book.replace_all({"a": 1, "b": 2, "c": 1})
    assert list(news) == ["b", "c"]
