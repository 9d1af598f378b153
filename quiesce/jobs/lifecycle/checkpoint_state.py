"""Saves a participant as it was at the trainer's checkpoint, instead of at each snapshot (R18)."""

from __future__ import annotations

import contextlib
import math
import tempfile
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Self, TypeVar, cast

from attrs import evolve, frozen

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.participant import (
    HOOKS,
    Attempt,
    Facts,
    OperationView,
    Participant,
    Restore,
    check,
    overridden_hook,
)
from quiesce.fsm.ports.store import Draft, PartWriter, RestoredRecords
from quiesce.storage.format import names
from quiesce.storage.format.jsontext import appender, line

log = logger("quiesce.job")

T = TypeVar("T")

USED_HOOKS = ("describe", "commit", "restore", "resume", "rollback")
LATER = "later_checkpoints"  # the fact with the facts of the checkpoints that are being written


class _MemoryPart:
    """A `PartWriter` whose files stay in memory. It is also the draft and the save around it."""

    label = "checkpoint"
    facts: Mapping[str, Facts] = {}

    def __init__(self) -> None:
        self.files: dict[str, bytearray] = {}
        self._folders = contextlib.ExitStack()

    def part(self, _: str) -> Self:
        return self

    def remaining_s(self) -> float:
        return math.inf

    async def in_thread(self, function: Callable[[], T]) -> T:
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
class _Copy:
    """What a participant's `commit` has written and returned."""

    files: Mapping[str, bytearray]
    facts: Facts

    def write_to(self, part: PartWriter) -> None:
        for name, content in self.files.items():
            (part.path / name).parent.mkdir(parents=True, exist_ok=True)
            (part.path / name).write_bytes(content)
        part.adopt()


class CheckpointState(Participant):
    """Stands in for a participant that belongs to the checkpoint.

    Its part has the state at the snapshot's checkpoint. The state at a later one is in a subfolder,
    because the trainer may finish that checkpoint and crash before the next snapshot.

    Args:
        loaded_step: The step of the checkpoint that the trainer has loaded, if it has said so.
    """

    def __init__(self, inner: Participant, loaded_step: int | None) -> None:
        check(inner)
        for hook in HOOKS:
            if hook not in USED_HOOKS and overridden_hook(inner, hook):
                raise ValueError(
                    f"The participant {inner.name!r} belongs to the checkpoint, so its hook "
                    f"{hook} would never be called. Use only {', '.join(USED_HOOKS)}."
                )
        self.name = inner.name
        self.format_version = inner.format_version
        self.calls = inner.calls
        self.called_by = inner.called_by
        self.restore_step = inner.restore_step
        self._inner = inner
        self._loaded_step = loaded_step
        self._copies: dict[int, _Copy] = {}  # by step

    async def copy(self, step: int) -> None:
        """Take the participant's present state as that of this step's checkpoint."""
        self._loaded_step = None
        part = _MemoryPart()
        attempt = Attempt(self.name, cast("OperationView", part), cast("Draft", part))
        facts = await self._inner.commit(attempt)
        self._copies[step] = _Copy(part.files, facts or {})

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
        if step is not None and str(step) in later:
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

    async def rollback(self, restore: Restore) -> None:
        await self._inner.rollback(restore)

    def _subfolder(self, step: int) -> str:
        return f"{self.name}/checkpoint-{step}"
