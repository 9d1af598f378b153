"""Estimates how much time of its tools each rollout would spend again after a crash (W80)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from attrs import define, field

from quiesce.storage.journal.journal import REPLY, STEP, Beginning, Record
from quiesce.storage.journal.resume import ResumePlan


@define
class _Waits:
    """For how long a history has waited for each server, up to its event number `events`."""

    beginning: Beginning
    events: int = 0
    by_server_us: Counter[str] = field(factory=Counter)


class RepeatedTime:
    """The estimates of one agent server. The time before an event counts for that event's cause.

    Args:
        repeated_tools: The tools whose sessions only their calls can rebuild.
    """

    def __init__(self, repeated_tools: Collection[str]) -> None:
        self._repeated = set(repeated_tools)
        self._waits: dict[str, _Waits] = {}
        self._seconds: dict[str, int] = {}

    @property
    def total_s(self) -> int:
        return sum(self._seconds.values())

    def forget(self, rollout_id: str) -> None:
        self._waits.pop(rollout_id, None)
        self._seconds.pop(rollout_id, None)

    def update(self, rollout_id: str, record: Record) -> None:
        waits = self._waits.get(rollout_id)
        if (
            waits is None
            or waits.beginning != record.beginning
            or waits.events > len(record.events)
        ):
            waits = self._waits[rollout_id] = _Waits(record.beginning)
        last_us = record.events[waits.events - 1].at_us if waits.events else record.beginning.at_us
        for event in record.events[waits.events :]:
            if event.kind == REPLY and event.number <= len(record.entries):
                server = record.entries[event.number - 1].server
                waits.by_server_us[server] += event.at_us - last_us
            last_us = event.at_us
        waits.events = len(record.events)
        repeats_steps = ResumePlan(journal=record).with_way().way == "rerun_with_steps"
        repeated = self._repeated | {STEP} if repeats_steps else self._repeated
        repeated_us = sum(waits.by_server_us[each] for each in repeated) + 1000 * record.worked_ms
        self._seconds[rollout_id] = repeated_us // 1_000_000
