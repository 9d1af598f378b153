"""The demo's default output."""

from __future__ import annotations

from typing import Any

from quiesce.demo.audit import Audit
from quiesce.demo.events import Progress
from quiesce.demo.options import Options
from quiesce.demo.report import QUIET_S, SLOW_START_S, Story


class Reader:
    """Feeds events to a newly started story, with a clock that the test controls."""

    def __init__(self) -> None:
        self.now, self.progress = 0.0, Progress()
        self.story = Story(Options(), self.progress, lambda: self.now)
        self.sees(event="starting", life=0, turns=76)

    def sees(self, **event: Any) -> str:
        self.progress.apply(event)
        return "\n".join(self.story.tell(event))

    def turn(self, rollout: str, turn: int) -> str:
        return self.sees(event="rollout", rollout=rollout, run=1, turn=turn, state="running")


def test_only_the_first_save_is_printed() -> None:
    reader = Reader()
    printed = [bool(reader.sees(event="snapshot", outcome="saved")) for _ in range(3)]
    assert printed == [True, False, False]


def test_the_example_is_never_a_rollout_that_started_over() -> None:
    reader = Reader()
    reader.sees(event="restored", snapshot="s", took_s=1, continued=2, answered=0, started_over=1)
    assert not any(reader.turn("p0_g0", turn) for turn in range(4))
    assert "p0_g1, for example, continues at turn 5" in reader.turn("p0_g1", 5)
    assert not reader.turn("p0_g2", 5)


def test_a_slow_start_is_explained_once() -> None:
    reader = Reader()
    assert not reader.story.waiting(live=True)
    reader.now += SLOW_START_S + 1
    assert "Ray's workers each import torch" in reader.story.waiting(live=True)[0]
    reader.now += SLOW_START_S + 1
    assert not reader.story.waiting(live=True)


def test_piped_output_shows_progress_after_a_silence() -> None:
    reader = Reader()
    reader.sees(event="process", process="everything", did="started")
    reader.turn("p0_g0", 1)
    reader.now += SLOW_START_S + QUIET_S
    assert reader.story.waiting(live=False) == ["  ... 1 of 76 turns played"]
    assert not reader.story.waiting(live=False)


def test_a_failed_audit_prints_no_closing_summary() -> None:
    assert Reader().story.ending(Audit(("a row is missing",))) == []
