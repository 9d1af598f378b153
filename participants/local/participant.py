"""Local rollouts as a participant. A save holds nobody: any instant's histories are a cut (E2)."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from quiesce.fsm.ports import strict
from quiesce.fsm.ports.config import Duration, seconds
from quiesce.fsm.ports.outcome import Refused, SnapshotRejected
from quiesce.fsm.ports.participant import Attempt, Facts, Participant, Pause, Restore
from quiesce.fsm.ports.store import PartWriter, SavedPart
from quiesce.participants.local.catch_up import Schedule
from quiesce.participants.local.history import History, from_record, to_record
from quiesce.participants.local.keeper import Keeper, log

HISTORIES, SCHEDULE = "histories", "schedule"


class LocalRollouts(Keeper, Participant):
    """Saves the rollouts that go through `play`.

    catch_up_timeout_s: after a restore, how long rollouts wait for a trainer that repeats nothing
    of the snapshot. It must exceed one step with its checkpoint and evaluation.
    """

    name = "local_rollouts"

    def __init__(self, *, catch_up_timeout_s: Duration = "30m") -> None:
        super().__init__(seconds("catch_up_timeout_s", catch_up_timeout_s))
        self._staged: tuple[list[History], Schedule] | None = None

    async def prepare(self, attempt: Attempt) -> None:
        if isinstance(attempt, Pause):
            self._open.clear()

    async def drain(self, attempt: Attempt) -> None:
        while isinstance(attempt, Pause) and attempt.generations == "finish":
            if not (asking := [name for name, calls in self._playing.items() if calls]):
                return
            attempt.waiting_for(asking)
            self._answered.clear()
            await self._answered.wait()

    async def cut(self, attempt: Attempt) -> Facts:
        histories, versions = dict(self._histories), dict(self._versions)
        schedule = self._schedule()
        async with attempt.part() as part:
            await attempt.in_thread(partial(_write, part, histories, versions, schedule))
        return {"rollouts": len(histories), "finished": len(schedule.finished)}

    async def resume(self, attempt: Attempt | Restore) -> None:
        if isinstance(attempt, Restore) and self._staged is not None:
            (histories, schedule), self._staged = self._staged, None
            self._take(histories, schedule)
            if steps := sorted(set(schedule.consumed.values())):
                log.info("unfinished rollouts go on when steps %s have been repeated", steps)
        self._open.set()

    async def fence(self, restore: Restore) -> None:  # noqa: ARG002
        if self._playing:
            detail = f"{min(self._playing)} is being played: restore before the first play()"
            raise Refused("playing", detail)
        self._open.clear()

    async def restore(self, restore: Restore) -> Facts:
        self._staged = await restore.in_thread(partial(_read, restore.saved()))
        return {"rollouts": len(self._staged[0])}

    async def rollback(self, restore: Restore) -> None:  # noqa: ARG002
        self._staged = None
        self._open.set()

    @classmethod
    def inspect(cls, saved: SavedPart) -> Mapping[str, Any]:
        histories, schedule = _read(saved)
        return {
            "rollouts": len(histories),
            "finished": len(schedule.finished),
            "replies": sum(len(one.calls) for one in histories),
            "sessions": sum(len(one.sessions) for one in histories),
            "steps_to_repeat": sorted(set(schedule.consumed.values())),
        }


def _write(
    part: PartWriter,
    histories: Mapping[str, History],
    versions: Mapping[str, int],
    schedule: Schedule,
) -> None:
    changed, write = part.keyed(HISTORIES, versions)
    for name in changed:
        write(name, to_record(histories[name]))
    part.document(SCHEDULE, strict.write(schedule))


def _read(saved: SavedPart) -> tuple[list[History], Schedule]:
    try:
        schedule = strict.read(Schedule, saved.document(SCHEDULE), f"{SCHEDULE}.json")
        return [from_record(record) for record in saved.records(HISTORIES)], schedule
    except ValueError as error:
        raise SnapshotRejected("", LocalRollouts.name, str(error)) from error
