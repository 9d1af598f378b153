"""The trainer's record of weight versions, across snapshots and restores (U9)."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from attrs import evolve, frozen

from quiesce.fsm.ports.outcome import Anchor
from quiesce.fsm.ports.participant import HookContext, Restore
from quiesce.participants.gym.protocol.weights import UNKNOWN_VERSION, WeightsState
from quiesce.storage.disk import durable, tree
from quiesce.util import strict
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger

log = logger("quiesce.gym")

FACT, FILE, FILE_BYTES = "weights", "weights.json", 1 << 12
MAX_RECENT = 64


@frozen
class VersionHistory:
    """What a snapshot records about the versions of the weights.

    Attributes:
        version: The last one that the trainer set, UNKNOWN_VERSION, or None if it never set one.
        step: The step of the trainer's newest checkpoint at that time.
        checkpoint_version: The newest version that is not newer than that checkpoint.
        recent: The latest versions that are greater than that step. A checkpoint that is being
            written in the background may turn out to contain one of them.
        rollbacks: An incarnation and a version for each restore that lost weights. Turns of earlier
            incarnations with a higher version came from weights that no longer exist.
    """

    version: int | None = None
    step: int | None = None
    checkpoint_version: int | None = None
    recent: tuple[int, ...] = ()
    rollbacks: tuple[tuple[int, int], ...] = ()

    def with_version(self, version: int, anchor: Anchor | None) -> VersionHistory:
        """Return the history with `version` as current. `anchor` is the trainer's checkpoint."""
        step = None if anchor is None else anchor.step
        # Trainers load a step's weights before or after they write its checkpoint.
        checkpoint = version if version == step else self.version_of(step)
        recent = () if step is None else tuple(v for v in (*self.recent, version) if v > step)
        return VersionHistory(version, step, checkpoint, recent[-MAX_RECENT:], self.rollbacks)

    def version_of(self, step: int | None) -> int | None:
        """Return the newest version that is not newer than the checkpoint of this step."""
        if step is None or step == self.step:
            return None if step is None else self.checkpoint_version
        is_step = self.version in (None, UNKNOWN_VERSION) or step in self.recent
        return step if is_step else self.version

    def facts(self) -> dict[str, Any]:
        """Return this history as an entry for the snapshot's manifest, or {} if it is empty."""
        return {} if self == VersionHistory() else {FACT: strict.write(self)}

    @classmethod
    def restored(cls, restore: Restore, loaded_step: int | None = None) -> VersionHistory:
        """Return the history that continues from the restored snapshot. Raises ValueError.

        If versions are training steps, `loaded_step` is that of the trainer's weights. Exactly the
        later versions are then lost, even if some steps never had one.
        """
        if (snapshot := restore.snapshot) is None:
            return cls()
        facts = snapshot.facts.get("gym", {}).get(FACT)
        saved = cls() if facts is None else strict.read(cls, facts, "manifest.json, gym.weights")
        if snapshot.anchor is None:
            return saved
        step = snapshot.anchor.step
        checkpoint = saved.version_of(step)
        assert checkpoint is not None
        if loaded_step is not None:
            checkpoint = min(checkpoint, step)
        # A checkpoint that is ahead of the version has weights that were never announced.
        is_checkpoints = saved.version is None or step <= saved.version == checkpoint
        rollbacks = saved.rollbacks
        # A tail may have turns from later weights, among them the checkpoint's own (F14).
        has_tail = has_log_tail(restore)
        if saved.version != checkpoint or has_tail:
            newest = max(checkpoint, step) if has_tail else checkpoint
            if loaded_step is not None:
                newest = loaded_step
            earlier = (rollback for rollback in rollbacks if rollback[1] < newest)
            rollbacks = (*earlier, (restore.fence.incarnation, newest))
        if saved.version is None:
            return cls(rollbacks=rollbacks)
        version = saved.version if is_checkpoints else UNKNOWN_VERSION
        return cls(version, step, checkpoint, rollbacks=rollbacks)

    def warn_if_unknown(self) -> None:
        """Warn if the rollouts that play next would get tokens without a version."""
        if self.version == UNKNOWN_VERSION:
            log.warning(
                "The version of the model servers' weights is unknown after a restore or a failed "
                "update, so new tokens are labelled with version -1. Load the weights inside "
                "job.new_weights(), or inside engine.paused() with set_policy_version()."
            )


def has_log_tail(restore: Restore) -> bool:
    """Return whether the job wrote ahead, so that its rollouts may be newer than its servers."""
    return "_ledger_changes" in restore.facts.get("data_plane", {})


class WeightsLog:
    """The newest `WeightsState`, in memory and in a file of the root.

    Model servers can outlive the trainer. The file tells a restore whether they may have received
    newer weights than the snapshot knows of.

    Attributes:
        frozen: The value of `WeightsState.frozen` in the next state.
        push: That of `WeightsState.push`.
        state: The newest state, or None before the first.
    """

    def __init__(self) -> None:
        self.state: WeightsState | None = None
        self._root: Path | None = None
        self.frozen = False
        self.push = ""
        self._outdated: tuple[str, ...] = ()

    async def after_restore(self, restore: Restore, history: VersionHistory) -> VersionHistory:
        """Return the restored snapshot's history of weight versions, as it holds now.

        If the model servers' weights may have changed after the snapshot was taken, the returned
        history has UNKNOWN_VERSION as its current version.
        """
        self._root = restore.root
        self.note_push("")
        last = self.state if self._root is None else await to_daemon(_read, self._root)
        if last is not None and last.fence.root != restore.fence.root:
            last = None
        self.frozen = last is not None and last.frozen
        if last is None or last.version is None:
            agrees = history.version is None
        else:
            since = 0 if restore.snapshot is None else restore.snapshot.fence.incarnation
            is_recent = last.fence.incarnation >= since
            agrees = is_recent and not last.paused and last.version == history.version
        if not agrees:
            history = evolve(history, version=UNKNOWN_VERSION)
        return history

    def note_push(self, push: str) -> None:
        """Name the update that the next states are about. A repeat changes nothing."""
        if not push or push != self.push:
            self.push = push
            self._outdated = ()

    def add_outdated(self, keys: Iterable[str]) -> bool:
        """Add to the state's outdated model servers, and return whether any is new."""
        outdated = tuple(sorted({*self._outdated, *keys}))
        if self.state is None or outdated == self._outdated:
            return False
        self._outdated = outdated
        self.state = evolve(self.state, change=self.state.change + 1, outdated=outdated)
        return True

    async def add(self, context: HookContext, history: VersionHistory, *, paused: bool) -> None:
        """Record the weights' current version, and whether a pause is in progress."""
        before = self.state
        self.state = state = WeightsState(
            fence=context.fence,
            change=0 if before is None else before.change + 1,
            version=history.version,
            paused=paused,
            checkpoint_version=history.checkpoint_version,
            frozen=self.frozen,
            push=self.push,
            outdated=self._outdated,
        )
        if self._root is not None and state.version is not None:
            try:
                await to_daemon(_write, self._root, evolve(state, push="", outdated=()))
            except OSError as error:
                log.warning(
                    "Could not write %s (%s). After a restore, set the policy version yourself.",
                    FILE, error,
                )  # fmt: skip


def _read(root: Path) -> WeightsState | None:
    """Return the weights state stored in the root, or None if it is unreadable or invalid."""
    try:
        return WeightsState.decoded(durable.read_file(root / FILE, FILE_BYTES))
    except OSError:
        return None


def _write(root: Path, state: WeightsState) -> None:
    """Store the weights state durably in the root's `weights.json`."""
    data = f"{state.encoded()}\n".encode()
    if durable.exists(root / FILE):
        tree.replace_file(root.resolve(), FILE, data)
    else:
        durable.write_file(root / FILE, data)
        durable.fsync_root(root)
