"""The Gym participant of a job, whose servers keep their state in its log (F14)."""

from __future__ import annotations

import enum
import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from quiesce.fsm.ports.outcome import Refused, SnapshotRejected, left_out
from quiesce.fsm.ports.participant import Attempt, Facts, Pause, Restore
from quiesce.fsm.ports.store import Fence
from quiesce.jobs.playing.logged_journals import LoggedJournals
from quiesce.models.apis.requests import digest
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.gym.client.attendance import PROMPT_S
from quiesce.participants.gym.client.job_coordinator import JobCoordinator
from quiesce.participants.gym.participant import Gym, control_fields
from quiesce.participants.gym.protocol import forecast, merge, weights, wire
from quiesce.participants.gym.protocol.log_keys import LOGGED_FACT
from quiesce.participants.gym.protocol.recovery import Recall, SyncLog
from quiesce.participants.gym.versions import VersionHistory
from quiesce.storage.upgrade.server_parts import records_for_log

FORECAST_TIMEOUT_S = 2.0


class Hold(enum.Enum):
    """Which of a job's saves hold its servers, besides those that stay paused."""

    NONE = enum.auto()
    RESPONSIVE = enum.auto()  # The data plane is copied while no server writes to it.
    ALL = enum.auto()  # Shared state and the rollouts must be saved as of one moment.


class JobGym(Gym):
    """Commits the servers by syncing the log, and restores them from it.

    Args:
        loaded_step: The step of the checkpoint that the trainer has loaded, if it has said so.
    """

    def __init__(
        self, coordinator: JobCoordinator, plane: LogDataPlane, hold: Hold, loaded_step: int | None
    ) -> None:
        super().__init__([coordinator])
        self._coordinator = coordinator
        self._plane = plane
        self._hold = hold
        self._loaded_step = loaded_step
        self._topology: Mapping[str, Any] | None = None
        self._forecasts = itertools.count()

    async def describe(self) -> Mapping[str, Any]:
        """Ask the servers only once, so that no save waits for one that is blocked."""
        if self._topology is None or self._hold is Hold.ALL:  # Its replicas may be resized.
            self._topology = await super().describe()
        return self._topology

    # -- save ----------------------------------------------------------------------------------

    def _holds(self, attempt: Attempt | Restore) -> bool:
        if isinstance(attempt, Pause | Restore):
            return True
        return attempt.stays_paused or self._hold is not Hold.NONE

    def _tolerates_losses(self, attempt: Attempt | Restore) -> bool:
        is_save = not isinstance(attempt, Pause | Restore)
        return self._hold is not Hold.ALL if is_save else isinstance(attempt, Pause)

    async def leave_out_silent(self, timeout_s: float) -> Sequence[str]:
        if self._hold is Hold.ALL:
            return await super().leave_out_silent(timeout_s)
        return await self._coordinator.find_blocked(timeout_s)

    async def preflight(self, attempt: Attempt) -> None:
        """Let the save continue without blocked servers, unless it needs all of them."""
        if not isinstance(attempt, Pause) and self._hold is not Hold.ALL:
            patience_s = attempt.answer_timeout_s or attempt.lease_s / 4
            limit_s = patience_s if attempt.stays_paused else PROMPT_S
            self._coordinator.allow_any_absence(attempt.fence, limit_s)

    async def precopy(self, attempt: Attempt) -> None:
        """Have sandboxes save their memory, which takes long, while rollouts still start."""
        await self._coordinator.sync_log(self._sync_message(control_fields(attempt)), is_save=True)

    async def prepare(self, attempt: Attempt) -> None:
        if self._holds(attempt):
            await super().prepare(attempt)

    async def drain(self, attempt: Attempt) -> None:
        if self._holds(attempt):
            await super().drain(attempt)

    async def renew(self, attempt: Attempt | Restore) -> None:
        if self._holds(attempt):
            await super().renew(attempt)

    async def commit(self, attempt: Attempt) -> Facts:
        """Sync the log, whose position the data plane then names."""
        message = self._sync_message(control_fields(attempt))
        needs_all = self._hold is Hold.ALL
        reports = await self._coordinator.sync_log(message, is_save=True, needs_all=needs_all)
        facts = _forecast_facts(reports) | merge.token_facts(reports)
        return {LOGGED_FACT: True, **facts, **self._versions.facts()}

    async def resume(self, attempt: Attempt | Restore) -> None:
        if self._holds(attempt):
            await super().resume(attempt)
        elif isinstance(attempt, Attempt):
            attempt.report_wait(0.0)

    async def forecast(self) -> Facts:
        """Between saves, sync the log and return the facts of what a crash would cost."""
        fence = Fence("forecast", 0, next(self._forecasts))
        control = {"fence": fence, "label": "forecast", "timeout_s": FORECAST_TIMEOUT_S}
        reports = await self._coordinator.sync_log(self._sync_message(control), is_save=False)
        return _forecast_facts(reports)

    def _sync_message(self, control: Mapping[str, Any]) -> SyncLog:
        return SyncLog(**control, states=tuple(map(digest, self._plane.external_states())))

    # -- model servers -------------------------------------------------------------------------

    async def check_models(self, *, checks_all: bool = False) -> weights.ModelsReport:
        """Merge what the policy servers have found since the last push, and tell all of them."""
        reports = await self._coordinator.check_models(checks_all=checks_all)
        push = self._weights.push
        reports = [report for report in reports if report.push == push]
        found: dict[str, weights.OutdatedServer] = {}
        for server in (server for report in reports for server in report.outdated):
            other = found.get(server.name, server)
            # A policy server that was only told about it does not know the cause.
            cause = other.cause if server.cause == "missed" else server.cause
            responds = server.responds or other.responds
            found[server.name] = weights.OutdatedServer(server.name, cause, responds)
        await self.mark_outdated(map(weights.server_key, found))
        if push != self._weights.push:
            return weights.ModelsReport(self._weights.push)
        is_blocked = any(report.is_blocked for report in reports)
        return weights.ModelsReport(push, tuple(found.values()), is_blocked)

    async def mark_outdated(self, keys: Iterable[str]) -> None:
        """Keep calls away from these model servers until the next push."""
        if self._weights.add_outdated(keys):
            await self._announce_newest()
            await self._coordinator.spread_weights_state()

    # -- restore -------------------------------------------------------------------------------

    async def restore(self, restore: Restore) -> Facts:
        """Empty the servers, and copy the parts that an earlier release saved into the log."""
        snapshot = restore.snapshot
        assert snapshot is not None, "restore is not called in a start from nothing"
        plane = restore.facts["data_plane"]
        if self._hold is Hold.ALL and plane.get("_damaged_journals"):
            why = "it is damaged, and shared state cannot be restored in part"
            raise SnapshotRejected(snapshot.id, "its row log", why)
        try:
            records = records_for_log(restore.saved(), snapshot.facts)
            await LoggedJournals(self._plane).add(records, plane.get("_advanced", ()))
            facts = {"_restarts": left_out(snapshot.facts), **self._rollback_facts(restore)}
        except ValueError as error:
            raise SnapshotRejected(snapshot.id, self.name, str(error)) from error
        await self._stage(restore, "", (), merge.SavedFacts())
        return facts

    async def reconcile(self, restore: Restore) -> None:
        """Have the servers stage the sessions of the rollouts that continue."""
        try:
            await self._coordinator.restore_logged_sessions()
        except Refused as refusal:
            if refusal.code != wire.BAD_REQUEST or restore.snapshot is None:
                raise
            raise SnapshotRejected(restore.snapshot.id, self.name, refusal.detail) from refusal

    async def _remember_restored(self, restore: Restore) -> None:
        # A session may lag behind its journal, as after the loss of a server.
        newest = Recall(incarnation=restore.fence.incarnation)
        unsettled = restore.snapshot is not None
        await self._coordinator.remember(newest, restored=True, unsettled=unsettled)

    def _restored_versions(self, restore: Restore) -> VersionHistory:
        anchor = restore.snapshot and restore.snapshot.anchor
        step = max(self._loaded_step or 0, anchor.step) if anchor else None
        return VersionHistory.restored(restore, step)

    def before_rollouts(self) -> None:
        """Warn if the version of the weights is still unknown."""
        super()._check_restored_version()

    def _check_restored_version(self) -> None:
        """Leave this to `before_rollouts`, as a job restores before the weights are loaded."""


def _forecast_facts(reports: Sequence[wire.Report]) -> dict[str, Any]:
    return {
        "continuations": sum(report.counts.get("continuations", 0) for report in reports),
        "restarts": {it.rollout_id: it.reason for report in reports for it in report.restarts},
        **forecast.facts(report.counts for report in reports),
    }
