"""Warnings at startup for a job that would never get a snapshot."""

from contextlib import closing

import pytest

from quiesce import BlockingEngine, Config, FolderStore, MemoryParticipant, Saved


def engine_at(root, interval="1d"):
    config = Config(snapshot_attempt_interval_s=interval)
    return closing(BlockingEngine(config, FolderStore(root, key=b"k" * 32), [MemoryParticipant()]))


def test_a_timer_without_an_interval_warns_once(tmp_path, caplog):
    with engine_at(tmp_path, None) as engine, engine.running():
        (warning,) = caplog.messages
    assert "snapshot_attempt_interval_s=" in warning


def test_a_forgotten_restore_is_reported_before_any_work(tmp_path, caplog):
    with engine_at(tmp_path) as engine, engine.running():
        saved = engine.save()
    with engine_at(tmp_path) as engine, engine.running():
        (warning,) = caplog.messages
        assert f"{tmp_path / saved.snapshot} has not been restored" in warning
        engine.restore()
        assert isinstance(engine.save(), Saved)


def test_a_correct_start_logs_no_warning(tmp_path, caplog):
    for _ in range(2):
        with engine_at(tmp_path) as engine:
            engine.restore(if_none="start")
            with engine.running():
                engine.save()
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("argument", "typed"), [("if_none", "error"), ("if_bad", "Older"), ("if_foreign", "takeover")]
)
def test_a_misspelt_restore_option_is_rejected_and_writes_nothing(argument, typed, tmp_path):
    with engine_at(tmp_path) as engine, pytest.raises(ValueError, match=f"{argument} must be"):
        engine.restore(**{argument: typed})
    assert list(tmp_path.iterdir()) == []
