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
from quiesce.participants.local.run import warn_once

HISTORIES, SCHEDULE = "histories", "schedule"


class LocalRollouts(Keeper, Participant):
    """The participant that saves the rollouts that run through `play`.

    Args:
        catch_up_timeout_s: After a restore, unfinished rollouts wait while the trainer repeats the
            steps since its checkpoint. This is how long they wait if it makes no progress. It must
            exceed the time of one step with its checkpoint and evaluation.
    """

    name = "local_rollouts"
    saves_hold_rollouts = False

    def __init__(self, *, catch_up_timeout_s: Duration = "30m") -> None:
        super().__init__(seconds("catch_up_timeout_s", catch_up_timeout_s))
        self._staged: tuple[list[History], Schedule] | None = None
        self._is_released = True

    async def prepare(self, attempt: Attempt) -> None:
        self._is_released = False
        if isinstance(attempt, Pause):
            self._open.clear()

    async def drain(self, attempt: Attempt) -> None:
        if not isinstance(attempt, Pause):
            return
        if attempt.generations == "freeze":
            warn_once(
                'paused(generations="freeze") does not freeze the model calls of local rollouts',
                "those in flight continue unless you pause the model server yourself. Pass "
                'generations="finish" to wait for them',
            )
            playing = self._playing.items()
            self._overlapping = {(name, call) for name, calls in playing for call in calls}
            return
        while asking := [name for name, calls in self._playing.items() if calls]:
            attempt.waiting_for(asking)
            self._answered.clear()
            await self._answered.wait()

    async def new_weights(self, pause: Pause) -> None:
        assert pause.policy_version is not None, "the engine calls this hook with a version"
        self._set_version(pause.policy_version)

    async def cut(self, attempt: Attempt) -> Facts:
        histories, versions = dict(self._histories), dict(self._versions)
        schedule = self._schedule()
        self.accounts.cut(histories.values(), attempt.anchor)
        async with attempt.part() as part:
            await attempt.in_thread(partial(_write, part, histories, versions, schedule))
        return {"rollouts": len(histories), "finished": len(schedule.finished), **self.counts()}

    async def after_publish(self, attempt: Attempt) -> None:  # noqa: ARG002
        self.accounts.published()
        if not self._is_released:
            warn_once(
                'save(then="stay_paused") does not hold local rollouts',
                "they continue, and their later calls are not in that snapshot. Hold their model "
                "calls with engine.paused()",
            )

    async def resume(self, attempt: Attempt | Restore) -> None:
        if isinstance(attempt, Restore) and self._staged is not None:
            (histories, schedule), self._staged = self._staged, None
            self._take(histories, schedule)
            if steps := sorted(set(schedule.consumed.values())):
                log.info("unfinished rollouts go on when steps %s have been repeated", steps)
        if isinstance(attempt, Restore) and attempt.if_diverged == "go_back":
            warn_once(
                'restore(if_diverged="go_back") does nothing for local rollouts',
                "one that leaves a saved session halfway starts over",
            )
        self._is_released, self._overlapping = True, set()
        self._open.set()

    async def fence(self, restore: Restore) -> None:  # noqa: ARG002
        if self._playing:
            detail = f"{min(self._playing)} is being played: restore before the first play()"
            raise Refused("playing", detail)
        self._open.clear()

    async def restore(self, restore: Restore) -> Facts:
        self._staged = await restore.in_thread(partial(_read, restore.saved()))
        return {"rollouts": len(self._staged[0])}

    async def take_over(self, restore: Restore) -> None:
        await self.fence(restore)

    async def reconcile(self, restore: Restore) -> None:
        if self._staged is None:  # the restore began in another process, which staged them (R8)
            await self.restore(restore)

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
