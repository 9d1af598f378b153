"""The forecast says how much time of its tools a crash would repeat (W80)."""

from attrs import evolve

from quiesce.monitoring.forecast import Forecast
from quiesce.servers.runs.repeated_time import RepeatedTime
from quiesce.storage.journal.journal import REPLY, STEP, Beginning, Entry, Event, Record
from quiesce.storage.journal.unrecorded import STEP_FILES, Unrecorded

TOOK_S = {"policy": 1000, "replayed": 70, "with_codec": 200, STEP: 5}


def record_of(calls):
    entries, events, at_us = [], [], 0
    for number, server in enumerate(list(TOOK_S)[:calls], 1):
        at_us += TOOK_S[server] * 1_000_000
        entries.append(Entry(number, server, "POST", "/", ""))
        events.append(Event(REPLY, number, number, at_us, at_us))
    return Record(Beginning("00", 0, 0), tuple(entries), tuple(events))


def test_only_the_calls_that_a_restore_makes_again_count():
    estimate = RepeatedTime({"replayed"})
    for calls in range(len(TOOK_S) + 1):
        estimate.update("a", record_of(calls))
    assert estimate.total_s == 70
    estimate.update("b", evolve(record_of(4), unrecorded=(Unrecorded(STEP_FILES, ""),)))
    assert estimate.total_s == 70 + 75
    estimate.forget("a")
    assert estimate.total_s == 75


def test_the_status_names_that_time_and_the_job_warns_of_a_minute_a_rollout():
    assert "145 s of tool time" in list(Forecast(2, tool_s=145).lines("after a crash"))[-1]
    assert Forecast(2, tool_s=145).repeats_much
    assert not Forecast(3, tool_s=145).repeats_much
