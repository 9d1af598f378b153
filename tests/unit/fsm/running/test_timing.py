"""The automatic interval, on virtual time."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from quiesce import (
    Attempt,
    Config,
    Engine,
    Fault,
    MemoryParticipant,
    MemoryStore,
    Participant,
    Restore,
    Saved,
)
from quiesce.checks.virtual_time import run
from quiesce.fsm.running.timing import AutoInterval, now_s
from quiesce.metrics import Metrics
from quiesce.monitoring.status import status_lines

HOUR_S = 3600


class Fleet(Participant):
    """Simulated rollouts. `waiting` is the share that waits for a pause, or None to report none."""

    name = "fleet"

    def __init__(self, pause_s: float, waiting: float | None = None) -> None:
        self.pause_s, self.waiting, self.precopy_s = pause_s, waiting, 0.0
        self.lost_s = 0.0

    async def precopy(self, attempt: Attempt) -> None:
        await asyncio.sleep(self.precopy_s)

    async def prepare(self, attempt: Attempt) -> None:
        """Do nothing. The hook must exist, because only a stopped participant is resumed."""

    async def drain(self, attempt: Attempt) -> None:
        self.lost_s += self.pause_s * (1 if self.waiting is None else self.waiting)
        await asyncio.sleep(self.pause_s)

    async def resume(self, attempt: Attempt | Restore) -> None:
        if self.waiting is not None and isinstance(attempt, Attempt):
            attempt.report_wait(self.pause_s * self.waiting)


class SlowStore(MemoryStore):
    upload_s = 0.0

    async def seal(self, *arguments: Any) -> Any:
        await asyncio.sleep(self.upload_s)
        return await super().seal(*arguments)


class IntervalHarness:
    def __init__(self, fleet: Fleet, **keys: Any) -> None:
        config = Config(snapshot_attempt_interval_s="auto", **{"release_at": "cut", **keys})
        self.store = SlowStore()
        self.engine = Engine(config, self.store, [fleet])
        self._saved_at_s: list[float] = []
        self.engine.listen(self._note)

    def _note(self, outcome: object) -> None:
        assert isinstance(outcome, Saved)
        self._saved_at_s.append(now_s())

    async def gaps_s(self, seconds: float) -> list[float]:
        """Wait, and return the gaps between snapshots, starting at the last one before the wait."""
        del self._saved_at_s[:-1]
        await asyncio.sleep(seconds)
        return [later - earlier for earlier, later in pairwise(self._saved_at_s)]


@pytest.mark.parametrize(
    ("pause_s", "waiting", "keys", "gap_s"),
    [
        (0.1, 0.02, {}, 1.1),
        (0.1, 1.0, {}, 10),
        (0.1, None, {}, 10),
        (0.1, 0.5, {}, 5),
        (0.1, None, {"max_lost_share": 0.05}, 2),
        (30, None, {}, 330),
        (30, None, {"max_backoff_s": "1m"}, 90),
        (0.1, None, {"max_backoff_s": 0.2}, 0.3),
    ],
)
def test_the_interval_settles_where_lost_time_matches_the_configured_share(
    pause_s, waiting, keys, gap_s
):
    async def main():
        job = IntervalHarness(Fleet(pause_s, waiting), **keys)
        async with job.engine.running():
            assert (await job.gaps_s(20 * gap_s))[-1] == pytest.approx(gap_s, rel=0.01)

    run(main())


def test_precopy_time_is_weighted_by_the_same_waiting_share_as_the_pause():
    async def main():
        job = IntervalHarness(fleet := Fleet(0.1, 0.5))
        fleet.precopy_s = 0.3
        async with job.engine.running():
            assert (await job.gaps_s(400))[-1] == pytest.approx(20, rel=0.01)

    run(main())


@pytest.mark.parametrize(
    ("slow_saves", "intervals_s"), [(1, [1, 1]), (2, [1, 1, 1]), (4, [1, 1, 2, 4, 1])]
)
@pytest.mark.parametrize("fault", [Fault.late(10), Fault.hang()], ids=["slow", "failed"])
def test_the_interval_grows_only_while_saves_stay_slow(fault, slow_saves, intervals_s):
    async def main():
        participant = MemoryParticipant()
        engine = Engine(Config(), MemoryStore(), [participant])
        auto = AutoInterval(engine.config, now_s())
        for number, interval_s in enumerate(intervals_s):
            participant.work("a turn")
            participant.fault("drain", fault if number < slow_saves else None)
            auto.update(await engine.save(), now_s())
            assert auto.interval_s == interval_s
            await asyncio.sleep(interval_s)

    run(main())


def test_cheap_saves_offset_a_few_slightly_expensive_saves():
    async def main():
        job = IntervalHarness(fleet := Fleet(0.1, 0.0))
        async with job.engine.running():
            await job.gaps_s(60)
            fleet.waiting = 1.0
            await job.gaps_s(3.3)
            fleet.waiting = 0.0
            assert max(await job.gaps_s(10)) == pytest.approx(1.1)

    run(main())


def test_lost_time_stays_within_the_share_when_some_saves_wait_for_a_slow_tool():
    class Unlucky(Fleet):
        saves = 0

        async def drain(self, attempt: Attempt) -> None:
            self.saves += 1
            self.pause_s = 0.01 if self.saves % 4 else 2.0
            await super().drain(attempt)

    async def main():
        job = IntervalHarness(fleet := Unlucky(0))
        async with job.engine.running():
            await job.gaps_s(HOUR_S / 4)
            fleet.lost_s = 0.0
            await job.gaps_s(HOUR_S)
        assert fleet.lost_s / HOUR_S == pytest.approx(0.01, rel=0.06)

    run(main())


@pytest.mark.parametrize(
    ("release_at", "slow_gap_s", "back_s"), [("cut", 40, 80), ("publish", 320, 340)]
)
def test_the_interval_grows_on_a_slow_store_and_shrinks_when_the_store_recovers(
    release_at, slow_gap_s, back_s
):
    async def main():
        job = IntervalHarness(Fleet(0.001), release_at=release_at)
        async with job.engine.running():
            await job.gaps_s(10)
            job.store.upload_s = 20
            assert (await job.gaps_s(8 * slow_gap_s))[-1] == pytest.approx(slow_gap_s, rel=0.01)
            job.store.upload_s = 0
            assert (await job.gaps_s(back_s))[-1] == pytest.approx(1, rel=0.01)

    run(main())


def test_the_status_and_the_metrics_show_the_interval_while_the_timer_runs():
    async def main():
        job, registry = IntervalHarness(Fleet(0.1)), CollectorRegistry()
        Metrics(job.engine, registry)
        async with job.engine.running():
            await job.gaps_s(100)
            assert registry.get_sample_value("quiesce_interval_seconds") == pytest.approx(9.9)
            assert "periodic saves are 9.9 s apart" in status_lines(job.engine.status())
        assert job.engine.status()["interval_s"] is None

    run(main())
