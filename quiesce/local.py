"""Rollouts that run in the trainer's own processes, without agent or environment servers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from quiesce.engine.engine import Engine
from quiesce.fsm.ports.config import Duration, EngineConfig
from quiesce.fsm.ports.outcome import Anchor
from quiesce.fsm.ports.participant import IfDiverged
from quiesce.fsm.ports.store import Store
from quiesce.participants.local.participant import LocalRollouts
from quiesce.participants.local.playing import play, recorded
from quiesce.participants.local.sessions import checkpointed
from quiesce.participants.local.versions import Provenance
from quiesce.storage.folder.store import FolderStore
from quiesce.util.logs import logger
from quiesce.util.parsing import check_choice

__all__ = ["LocalJob", "LocalRollouts", "Provenance", "checkpointed", "play", "recorded"]
log = logger("quiesce.local")


class LocalJob(LocalRollouts):
    """`LocalRollouts` with its own engine, for a job that has no other participant.

    Args:
        store: A store, or the path of a folder for the snapshots.
        checkpoints: Returns the steps of the trainer's complete checkpoints.
        config: The engine's configuration. The default takes a snapshot every ten minutes.
        catch_up_timeout_s: As for `LocalRollouts`.
        write_ahead: Append each turn to a log, so that a crash repeats no finished turn.
        keep_rollouts: As for `LocalRollouts`.
        record_requests: As for `LocalRollouts`.
        if_diverged: What a restored rollout does if its loop no longer matches its saved calls, as
            for `Engine.restore`.

    Attributes:
        engine: The job's `Engine`, for `paused` and other direct calls.
    """

    def __init__(
        self,
        store: Store | str | Path,
        checkpoints: Callable[[], Iterable[int]],
        config: EngineConfig | None = None,
        *,
        catch_up_timeout_s: Duration = "30m",
        write_ahead: bool = True,
        keep_rollouts: Path | str | None = None,
        record_requests: bool = True,
        if_diverged: IfDiverged = "start_over",
    ) -> None:
        super().__init__(
            catch_up_timeout_s=catch_up_timeout_s,
            write_ahead=write_ahead,
            keep_rollouts=keep_rollouts,
            record_requests=record_requests,
        )
        check_choice("if_diverged", if_diverged, IfDiverged)
        self._if_diverged: IfDiverged = if_diverged
        self._checkpoints: Callable[[], list[int]] = lambda: [0, *checkpoints()]
        self.engine = Engine(
            config or EngineConfig(snapshot_attempt_interval_s="10m"),
            FolderStore(store) if isinstance(store, str | Path) else store,
            [self],
            anchor=self.anchor,
            kept_anchors=self._checkpoints,
        )

    def anchor(self) -> Anchor:
        """Return the step and fingerprint that identify the trainer's latest checkpoint."""
        return Anchor(self._saved_step, f"step {self._saved_step}")

    @asynccontextmanager
    async def running(self, step: int | None = None) -> AsyncIterator[int]:
        """Restore the job, save periodically while the block runs, and close the engine afterwards.

        It yields the step that the trainer must resume from, and saves once more after the block
        unless the block raises.

        Args:
            step: The checkpoint that the trainer resumes from, if it has already chosen one, or 0
                for none. The default is the newest existing checkpoint that the snapshot or the
                write-ahead log belongs to. If there is none, it is the newest checkpoint.

        Raises:
            SnapshotRejected: Every snapshot belongs to a later checkpoint.
        """
        try:
            choice = self._if_diverged
            anchor = (await self.engine.restore(if_none="start", if_diverged=choice)).anchor
            if step is None:
                steps = self._checkpoints()
                saved_steps = (anchor.step if anchor else None, self._logged_checkpoint())
                step = max([candidate for candidate in steps if candidate in saved_steps] or steps)
                if step < max(steps):
                    log.warning(
                        "the checkpoint of step %d has no snapshot, so the job resumes from step "
                        "%d",
                        max(steps),
                        step,
                    )
            if anchor and anchor.step > step:
                await self.engine.restore(
                    anchor=lambda older: older.step <= step, if_diverged=choice
                )
            self.saved(step)
            if self._log_access is not None and self._log_access.uploader_of is not None:
                await self.engine.save()  # A bucket gets only the log that a snapshot names.
            async with self.engine.running():
                yield step
            # Without this save, the last snapshot lists finished rollouts as running.
            with suppress(ValueError):  # the block may already have closed the engine
                await self.engine.save()
        finally:
            await self.engine.close()

    async def after_checkpoint(self, step: int, groups: Iterable[str] = ()) -> None:
        """Record that the trainer has written a checkpoint, and take a snapshot that belongs to it.

        Args:
            step: The checkpoint's step.
            groups: Groups of rollouts to discard, besides those trained on up to this step.
        """
        async with self.engine.exclusive("trainer_save"):
            self.forget(groups)
            self.saved(step)
