"""Which calls of a rerun count as its agent's reaction to a saved failure (W88)."""

import pytest
from attrs import evolve

from quiesce._servers.runs.outages import CallOrder
from quiesce.storage.journal.journal import Entry, Failure


@pytest.mark.parametrize(("saved_ms", "repeated_ms"), [(7810, 7808), (7808, 7810)])
def test_a_repeated_call_is_ordered_by_its_saved_time(saved_ms, repeated_ms):
    failure = Failure("ConnectError", "")
    failed = Entry(1, "judge", "POST", "/", "a", outcome=failure, times_ms=(7807, 7810))
    fallback = Entry(2, "backup", "POST", "/", "a", times_ms=(saved_ms,))
    order = CallOrder()
    order.note_call(failed)
    order.note_outcome(failed, is_answered=False)
    order.note_call(fallback)
    repeated = evolve(fallback, times_ms=(repeated_ms, 9000))
    assert order.follows(repeated, failed) == (saved_ms == 7810)
