"""A thread's clock gives real readings, and a replay repeats each at its own place."""

import itertools
import sys

from hypothesis import given
from hypothesis import strategies as st

from quiesce.replay.thread_clock import ReadingCount, ThreadClock
from quiesce.storage.journal.journal import Beginning, Reads, reads_since, reads_then
from quiesce.storage.journal.readings import ReadingsWriter, readings_before, readings_in

TIMES = st.integers(-(2**62), 2**62)
READINGS = st.lists(st.tuples(TIMES, st.sampled_from(["a.b.c", "1.2.3", "0.0.0"]), TIMES))


def clock_of(step_ns, saved=None):
    source = itertools.count(step=step_ns).__next__
    return ThreadClock(Beginning("", 0, 7), source, saved or Reads(), ReadingCount())


def now(clock):
    return clock.read_ns(sys._getframe(1))


def measure(clock):
    began_ns = now(clock)
    return now(clock) - began_ns


def outside_the_test(function, *arguments):
    return function(*arguments)


def play(function, *arguments):
    return outside_the_test(function, *arguments)


@given(READINGS, READINGS, TIMES)
def test_readings_can_be_stored_in_parts_and_cut(first, second, end_us):
    writer = ReadingsWriter(first)
    before = {"main": Reads(readings=writer.text)}
    writer.extend(second)
    joined = reads_then(before, reads_since(before, {"main": Reads(readings=writer.text)}))
    assert list(readings_in(joined["main"].readings)) == first + second
    earlier = [reading for reading in first + second if reading[0] < end_us]
    assert list(readings_in(readings_before(writer.text, end_us))) == earlier


def test_a_replay_that_fills_a_cache_measures_only_that_anew():
    def grade(clock, baseline_ns):
        return baseline_ns or measure(clock), measure(clock)

    live = clock_of(30)
    assert play(grade, live, 5) == (5, 30)
    assert play(grade, clock_of(7, live.record()), None) == (7, 30)


def test_an_edited_function_gets_its_saved_readings():
    def stamp(clock):
        return [now(clock), now(clock)]

    live = clock_of(30)
    saved = play(stamp, live)

    def stamp(clock):
        first_ns = int(now(clock))
        return [first_ns, now(clock)]

    assert play(stamp, clock_of(7, live.record())) == saved


def test_readings_that_a_replay_has_skipped_are_not_given_later():
    live = clock_of(30)
    play(measure, live)
    again = clock_of(7, live.record())
    again.begin_span(100, 107)
    assert play(measure, again) == 7


def test_the_stepped_clock_of_older_journals_is_repeated_and_then_left():
    clock = clock_of(7, Reads(4, ((3, 50_000, 50_007),)))
    assert [now(clock) for _ in range(5)] == [1000, 2000, 50_000_000, 50_001_000, 50_001_007]
