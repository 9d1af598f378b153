"""Saves a participant as it was at the trainer's checkpoint, instead of at each snapshot."""

from __future__ import annotations

import contextlib
import hashlib
import math
import tempfile
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Self, cast

from attrs import evolve, frozen

from quiesce.fsm.ports.outcome import Anchor
from quiesce.fsm.ports.participant import (
    Attempt,
    Facts,
    OperationView,
    Participant,
    Pause,
    Restore,
    check,
    overridden_hook,
)
from quiesce.fsm.ports.store import Draft, FileEntry, PartWriter, RestoredRecords, SavedSnapshot
from quiesce.jobs.playing.stream_tasks import MAX_LATE_STEPS
from quiesce.storage.format import names
from quiesce.storage.parts.part import SavedFolder
from quiesce.util.daemons import to_daemon
from quiesce.util.jsontext import appender, line
from quiesce.util.logs import logger

log = logger("quiesce.job")


# A participant with one of these changes while rollouts play, so it has no state "after a step".
PAUSE_HOOKS = ("pause", "prepare", "drain", "renew", "fence", "take_over", "leave_out_silent")
LATER = "later_checkpoints"  # the fact with the facts of the checkpoints that are being written


def is_shared_state(participant: Participant) -> bool:
    """Return whether rollouts change this participant, so that both must return to one moment."""
    is_paused = any(overridden_hook(participant, hook) for hook in PAUSE_HOOKS)
    return is_paused or "gym" in participant.called_by


def belongs_to_checkpoint(participant: Participant) -> bool:
    """Return whether a restart takes this participant back to the trainer's checkpoint."""
    check(participant)
    if participant.belongs_to_checkpoint is None:
        return not is_shared_state(participant)
    return participant.belongs_to_checkpoint


class _MemoryPart:
    """A `PartWriter` whose files stay in memory. It is also the draft and the save around it."""

    label = "checkpoint"
    facts: Mapping[str, Facts] = {}

    def __init__(self) -> None:
        self.files: dict[str, bytearray] = {}
        self._folders = contextlib.ExitStack()

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"A participant that belongs to the checkpoint is copied outside any save, so there is "
            f"no {name!r}. If it needs the snapshot, set belongs_to_checkpoint = False."
        )

    def part(self, _: str) -> Self:
        return self

    def remaining_s(self) -> float:
        return math.inf

    async def in_thread[T](self, function: Callable[[], T]) -> T:
        return await to_daemon(function)

    @cached_property
    def path(self) -> Path:
        return Path(self._folders.enter_context(tempfile.TemporaryDirectory()))

    def records(self, name: str) -> Callable[[Any], None]:
        return appender(self._create(f"{name}.jsonl").extend, f"{name}.jsonl")

    def keyed(
        self,
        name: str,
        versions: Mapping[str, Any],
        restored: RestoredRecords | None = None,  # noqa: ARG002
    ) -> tuple[list[str], Callable[[str, Any], None]]:
        write = self.records(name)
        return list(versions), lambda _, record: write(record)

    def document(self, name: str, value: Any) -> None:
        self._create(f"{name}.json").extend(line(value, f"{name}.json"))

    def adopt(self) -> None:
        for file in filter(Path.is_file, self.path.rglob("*")):
            self.files[str(file.relative_to(self.path))] = bytearray(file.read_bytes())

    def _create(self, name: str) -> bytearray:
        names.split_path(name)
        if name in self.files:
            raise FileExistsError(name)
        return self.files.setdefault(name, bytearray())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._folders.close()


@frozen
class StateCopy:
    """What a participant's `commit` and `cut` have written and returned."""

    files: dict[str, bytearray]
    facts: dict[str, Any]
    format_version: int

    def write_to(self, part: PartWriter) -> None:
        self._write_files(part.path)
        part.adopt()

    def as_part_of(self, snapshot: SavedSnapshot, name: str, root: Path) -> SavedSnapshot:
        """Return the snapshot with this copy as the part `name`. Its files go below `root`."""
        self._write_files(root / snapshot.id / name)
        entries = [
            FileEntry(f"{name}/{file}", len(content), hashlib.sha256(content).hexdigest())
            for file, content in self.files.items()
        ]
        saved = SavedFolder(root, snapshot.id, name, entries)
        return evolve(snapshot, facts={**snapshot.facts, name: self.facts}, part=lambda _: saved)

    def _write_files(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        for name, content in self.files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(content)


class CheckpointState(Participant):
    """Stands in for a participant that belongs to the checkpoint.

    Its part has the state at the snapshot's checkpoint. The state at a later one is in a subfolder,
    because the trainer may finish that checkpoint and crash before the next snapshot.

    Args:
        loaded_step: The step of the checkpoint that the trainer has loaded, if it has said so.

    Attributes:
        going_back_to: The copy to restore in place of the snapshot's.
    """

    def __init__(self, inner: Participant, loaded_step: int | None) -> None:
        for hook in PAUSE_HOOKS:
            if overridden_hook(inner, hook):
                raise ValueError(
                    f"The participant {inner.name!r} belongs to the checkpoint, so its hook "
                    f"{hook} would never be called. Remove that hook, or belongs_to_checkpoint."
                )
        self.name = inner.name
        self.format_version = inner.format_version
        self.calls = inner.calls
        self.called_by = inner.called_by
        self.restore_step = inner.restore_step
        self._inner = inner
        self._loaded_step = loaded_step
        self.going_back_to: StateCopy | None = None
        self._copies: dict[int, StateCopy] = {}  # of checkpoints, by step
        self._recent: dict[int, StateCopy] = {}  # of the steps that may yet get a checkpoint
        self._restored_files = contextlib.ExitStack()

    async def note_step(self, step: int) -> None:
        """Take the participant's present state as that after this step."""
        part = _MemoryPart()
        anchor = Anchor(step, f"step {step}")
        attempt = Attempt(
            self.name, cast("OperationView", part), cast("Draft", part), anchor=anchor
        )
        facts = {**(await self._inner.commit(attempt) or {})}
        facts |= await self._inner.cut(attempt) or {}
        await self._inner.resume(attempt)
        stored = {key: value for key, value in facts.items() if not key.startswith("_")}
        copy = StateCopy(part.files, stored, self.format_version)
        recent = {at: one for at, one in self._recent.items() if at >= step - MAX_LATE_STEPS}
        # Equal copies share their memory.
        self._recent = recent | {step: next(filter(copy.__eq__, recent.values()), copy)}

    def prepare_checkpoint(self, step: int) -> None:
        """Put the state that was noted for this step into the snapshots."""
        self._loaded_step = None
        self._restored_files.close()
        self._recent = {at: copy for at, copy in self._recent.items() if at >= step}
        self._copies[step] = self._recent[step]

    def copy_of(self, step: int) -> StateCopy:
        """Return the state at the newest checkpoint, or at one that is being written."""
        return self._copies[step]

    async def commit(self, attempt: Attempt) -> Facts:
        assert attempt.anchor is not None
        step = attempt.anchor.step
        self._copies = {at: copy for at, copy in self._copies.items() if at >= step}
        copies = dict(self._copies)

        async def write() -> Facts:
            for at, copy in copies.items():
                folder = self.name if at == step else self._subfolder(at)
                async with evolve(attempt, participant=folder).part() as part:
                    await attempt.in_thread(partial(copy.write_to, part))
            return {}

        later = {str(at): copy.facts for at, copy in copies.items() if at > step}
        facts = {**copies[step].facts, **({LATER: later} if later else {})}
        return {**facts, **await attempt.after_release(write)}

    async def restore(self, restore: Restore) -> Facts | None:
        snapshot = restore.snapshot
        assert snapshot is not None
        step = self._loaded_step
        later = snapshot.facts.get(self.name, {}).get(LATER, {})
        if self.going_back_to is not None:
            root = Path(self._restored_files.enter_context(tempfile.TemporaryDirectory()))
            as_part = partial(self.going_back_to.as_part_of, snapshot, self.name, root)
            snapshot = await restore.in_thread(as_part)
        elif step is not None and str(step) in later:
            saved = snapshot.part(self._subfolder(step))
            facts = {**snapshot.facts, self.name: later[str(step)]}
            snapshot = evolve(snapshot, facts=facts, part=lambda _: saved)
        elif step is not None and snapshot.anchor is not None and snapshot.anchor.step != step:
            log.warning(
                "No snapshot has the state of %s at step %d, so it gets that of step %d. Write "
                "each checkpoint inside job.checkpoint().",
                self.name,
                step,
                snapshot.anchor.step,
            )
        return await self._inner.restore(evolve(restore, snapshot=snapshot))

    async def describe(self) -> Mapping[str, Any]:
        return await self._inner.describe()

    async def resume(self, attempt: Attempt | Restore) -> None:
        if isinstance(attempt, Restore):
            await self._inner.resume(attempt)

    async def preflight(self, attempt: Attempt) -> None:
        await self._inner.preflight(attempt)

    async def after_publish(self, attempt: Attempt) -> None:
        await self._inner.after_publish(attempt)

    async def new_weights(self, pause: Pause) -> None:
        await self._inner.new_weights(pause)

    async def reconcile(self, restore: Restore) -> None:
        await self._inner.reconcile(restore)

    async def rollback(self, restore: Restore) -> None:
        self._restored_files.close()
        await self._inner.rollback(restore)

    def _subfolder(self, step: int) -> str:
        return f"{self.name}/checkpoint-{step}"
