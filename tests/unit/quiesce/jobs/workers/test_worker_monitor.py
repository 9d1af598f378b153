"""What the supervisor concludes from a worker's record."""

import itertools
import signal

import pytest

from quiesce.jobs.workers import worker_monitor
from quiesce.jobs.workers.worker_monitor import CHECK_S, WorkerMonitor, is_busy
from quiesce.servers.agent import activity
from quiesce.servers.agent.activity import HistoryId, RunProgress

PID = 0  # No process has it.


@pytest.fixture
def monitor(tmp_path, monkeypatch):
    monkeypatch.setattr(worker_monitor, "_count_oom_kills", lambda: 0)
    return WorkerMonitor("agent/0", tmp_path)


def execute(monitor, *, is_trial=False, **left_s):
    """Have the first rollout execute on the event loop, and each other one in a thread."""
    for slot, (name, seconds) in enumerate(left_s.items()):
        progress = RunProgress(HistoryId(name, 0, 0), 1, ("row",), 0.0, 10.0, is_over=False)
        monitor.record.write(slot, progress.encoded(), seconds, slot, slot)
        monitor.record.fields[activity.LAST_SLOT] = slot
    monitor.record.fields[activity.IS_TRYING] = is_trial


def hangs_after_s(monitor):
    start_s = monitor.next_check_s - CHECK_S
    times_s = (CHECK_S * check for check in range(400))
    return next((each_s for each_s in times_s if monitor.is_hung(PID, start_s + each_s)), None)


def blocks_until_restart_s(monitor, *, has_finished_run=False):
    execute(monitor, blocking=10)
    monitor.record.fields[activity.HAS_FINISHED_RUN] = has_finished_run
    blocked_s = hangs_after_s(monitor) - worker_monitor.GRACE_S
    monitor.note_death(-signal.SIGKILL)
    assert culprits(monitor) == {"blocking": "timeout"}
    return blocked_s


def culprits(monitor):
    return {key.rollout_id: each.error.kind for key, each in monitor.findings.culprits.items()}


def test_a_blocked_worker_is_busy_until_the_time_limit(monitor, tmp_path):
    execute(monitor, blocking=10, waiting=2)
    assert hangs_after_s(monitor) == 11
    assert is_busy(tmp_path, "agent/0")
    assert monitor.note_death(-signal.SIGKILL)
    assert culprits(monitor) == {"blocking": "timeout"}


def test_the_grace_doubles_up_to_a_limit_until_a_rollout_finishes(monitor, monkeypatch):
    monkeypatch.setattr(worker_monitor, "MAX_LOAD_S", 50)
    assert [blocks_until_restart_s(monitor) for _ in range(5)] == [10, 20, 40, 50, 50]
    assert blocks_until_restart_s(monitor, has_finished_run=True) == 10
    assert blocks_until_restart_s(monitor) == 20


def test_a_crash_after_a_finished_rollout_ends_the_longer_grace(monitor):
    blocks_until_restart_s(monitor)
    monitor.record.fields[activity.HAS_FINISHED_RUN] = True
    monitor.note_death(-signal.SIGSEGV)
    assert blocks_until_restart_s(monitor) == 10


def test_the_grace_of_a_tool_does_not_grow(tmp_path):
    monitor = WorkerMonitor("tool/0", tmp_path, is_tool=True)
    assert [blocks_until_restart_s(monitor) for _ in range(2)] == [10, 10]


def test_a_callback_is_not_blamed_for_a_thread_that_holds_the_gil(monitor, monkeypatch):
    ticks = itertools.count(step=25)
    monkeypatch.setattr(
        worker_monitor, "thread_state", lambda _, thread: (b"S", thread and next(ticks))
    )
    execute(monitor, waiting=1, spinning=10)
    assert hangs_after_s(monitor) == 11
    monitor.note_death(-signal.SIGKILL)
    assert culprits(monitor) == {"spinning": "timeout"}


def test_a_stopped_worker_is_neither_busy_nor_hung(monitor, monkeypatch, tmp_path):
    monkeypatch.setattr(worker_monitor, "thread_state", lambda *_: (b"T", 0))
    execute(monitor, stopped=1)
    assert hangs_after_s(monitor) is None
    assert not is_busy(tmp_path, "agent/0")


def test_only_a_rollout_that_dies_alone_in_a_trial_is_convicted(monitor):
    execute(monitor, first=1)
    monitor.note_death(-signal.SIGSEGV)
    execute(monitor, first=1, second=1, is_trial=True)
    monitor.note_death(-signal.SIGSEGV)
    assert [each.history.rollout_id for each in monitor.findings.suspects] == ["second", "first"]
    execute(monitor, second=1, is_trial=True)
    monitor.note_death(-signal.SIGSEGV)
    assert culprits(monitor) == {"second": "crash"}


def test_sigkill_convicts_only_if_memory_ran_out(monitor, monkeypatch):
    for _ in range(20):
        execute(monitor, innocent=1, is_trial=True)
        assert not monitor.note_death(-signal.SIGKILL)
    execute(monitor, greedy=1, is_trial=True)
    monkeypatch.setattr(worker_monitor, "_count_oom_kills", lambda: 1)
    monitor.note_death(-signal.SIGKILL)
    assert culprits(monitor) == {"greedy": "crash"}


def test_a_suspect_that_is_never_convicted_uses_up_its_recoveries(monitor):
    for _ in range(worker_monitor.FREE_SUSPICIONS + 1):
        execute(monitor, bystander=1, elusive=1)
        monitor.note_death(-signal.SIGSEGV)
    assert monitor.findings.counted == {("elusive", 0, 0)}


def test_a_call_that_kills_a_tool_twice_is_convicted(tmp_path):
    monitor = WorkerMonitor("tool/0", tmp_path, is_tool=True)
    for expected in ({}, {"caller": "crash"}):
        execute(monitor, caller=1)
        monitor.note_death(-signal.SIGSEGV)
        assert culprits(monitor) == expected
