"""Pauses, as seen by the trainer and by the on-call engineer."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from quiesce import (
    BlockingEngine,
    Config,
    Engine,
    Fault,
    FolderStore,
    MemoryParticipant,
    MemoryStore,
    PauseFailed,
    Saved,
    SkipReason,
)
from quiesce.metrics import Metrics
from quiesce.monitoring.status import status_lines


async def test_status_history_and_metrics_report_pauses(tmp_path: Path, caplog) -> None:
    gym, registry = MemoryParticipant("gym"), CollectorRegistry()
    engine = Engine(Config(max_consecutive_failures=1), FolderStore(tmp_path), [gym])
    Metrics(engine, registry)
    async with engine.paused("weights") as pause:
        await pause.set_policy_version(7)
        assert next(status_lines(engine.status())).startswith("pause-1-1 (weights): drained (hold)")
    gym.fault("drain", Fault.fail())
    with pytest.raises(PauseFailed):
        async with engine.paused("weights"):
            pass
    async with engine.paused("evaluation"):
        gym.crash()
    engine._failures.check()  # Failed pauses do not count as failed saves.
    await engine.close()

    lines = [json.loads(line) for line in (tmp_path / "attempts.jsonl").read_text().splitlines()]
    assert [(line["outcome"], line["why"], line.get("reason")) for line in lines] == [
        ("paused", "weights", None),
        ("not_paused", "weights", "io_error"),
        ("paused", "evaluation", "hold_lost"),
    ]
    assert lines[0]["policy_version"] == 7
    assert {"drain", "hold", "resume"} <= {span["what"] for span in lines[0]["trace"]}
    lost = {"outcome": "paused", "reason": "hold_lost"}
    assert registry.get_sample_value("quiesce_attempts_total", lost) == 1
    assert registry.get_sample_value("quiesce_held_seconds_count") == 3
    assert registry.get_sample_value("quiesce_pause_seconds_count") == 0
    assert "some rollouts may have run meanwhile: gym" in caplog.text


def test_a_blocking_trainer_can_pause_and_save_in_one_exclusive_block() -> None:
    gym = MemoryParticipant("gym")
    engine = BlockingEngine(Config(), MemoryStore(), [gym])
    with engine.exclusive("step 7") as outcomes:
        with engine.paused("weights") as pause, engine.hold_off("optimizer_commit"):
            pause.set_policy_version(7)
            assert gym.is_held
            assert engine.save().reason is SkipReason.PAUSED
        assert not gym.is_held
    assert (pause.outcome.policy_version, pause.lost) == (7, None)
    assert isinstance(outcomes[0], Saved)
    engine.close()


@pytest.mark.parametrize("what", ["exclusive", "paused", "restore", "close"])
def test_a_blocking_call_that_would_deadlock_inside_paused_raises(what: str) -> None:
    gym = MemoryParticipant("gym")
    engine = BlockingEngine(Config(), MemoryStore(), [gym])
    refused = pytest.raises(ValueError, match=f"{what} inside of paused")
    with refused, engine.paused("weights"):
        if what in ("restore", "close"):
            getattr(engine, what)()
        else:
            getattr(engine, what)("more").__enter__()
    assert not gym.is_held
    engine.close()
