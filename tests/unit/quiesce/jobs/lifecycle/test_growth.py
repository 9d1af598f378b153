"""The warnings about a disk that fills, and about a job that nobody checkpoints."""

from pathlib import Path

import pytest

from quiesce import Saved
from quiesce.jobs.lifecycle.growth import CheckpointWarning, DiskWarning

GB = 10**9


@pytest.mark.parametrize(
    ("free_gb", "warned_in_hours"),
    [
        pytest.param(lambda minute: 600 - minute, [2, 6], id="steady"),
        pytest.param(lambda minute: 1000 - minute // 30 * 20, [3], id="a step every half hour"),
        pytest.param(lambda minute: 10_000 - minute, [], id="a week ahead"),
        pytest.param(lambda minute: 900 if minute < 300 else 10, [], id="one large write"),
        pytest.param(lambda minute: 100 - minute % 10, [], id="checkpoints free it"),
        pytest.param(lambda minute: 0, [], id="a mount that reports nothing"),
    ],
)
def test_only_steady_growth_is_reported(caplog, free_gb, warned_in_hours):
    warning, hours = DiskWarning(Path("run7")), []
    for minute in range(8 * 60):
        warning.note(minute * 60, free_gb(minute) * GB)
        hours += [minute // 60] * (len(caplog.records) - len(hours))
    assert hours == warned_in_hours


@pytest.mark.parametrize(
    ("every", "size_bytes", "warned_at"),
    [(1000, 1, [128, 256]), (100, 1, []), (10, GB, []), (50, GB, [16, 32])],
)
def test_many_steps_without_a_checkpoint_are_reported(caplog, every, size_bytes, warned_at):
    warning = CheckpointWarning()
    warning.note(Saved("snapshot", True, {}, 0.0, size_bytes=size_bytes))
    for step in range(300):
        warning.check(step % every)
    assert [int(text.split()[4]) for text in caplog.messages] == warned_at
