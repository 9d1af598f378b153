"""Which values pass a time to another process."""

import time
import weakref
from concurrent.futures import ProcessPoolExecutor
from types import SimpleNamespace

from quiesce.replay.call_inputs import note_times_for_process


def has_time(value):
    clock = SimpleNamespace(last_ns=time.monotonic_ns(), epoch_ns=0)
    readings = SimpleNamespace(by_user=True, has_true_time=False)
    run = SimpleNamespace(clock=SimpleNamespace(main=clock), readings=readings)
    note_times_for_process(run, value)
    return readings.has_true_time


def test_the_search_runs_no_code_of_a_value():
    class Rows(list):
        def __getitem__(self, index):
            raise TypeError(index)

    dead = weakref.proxy(Rows())
    assert not has_time([dead, Rows()])
    assert has_time([dead, Rows([time.monotonic()])])


def test_the_process_id_in_an_executors_queue_is_no_time():
    with ProcessPoolExecutor(1) as pool:
        pool._call_queue._opid = int(time.monotonic())
        assert not has_time(pool._call_queue)
