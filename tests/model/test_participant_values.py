"""A participant's values are restored intact, or the save aborts and locates the bad one (S12)."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest

from quiesce.checks.memory import MemoryParticipant
from quiesce.fsm.ports.outcome import Aborted, AbortReason, RestoreFailed, Saved
from quiesce.fsm.ports.participant import Attempt, Restore
from quiesce.fsm.ports.store import Store
from quiesce.fsm.running import operation
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.format import manifest
from quiesce.storage.memory.store import MemoryStore
from tests.harness.engine import CONFIG

BAD = {"loader": {"cursor": [0, 1, 2, math.nan]}}


class Careless(MemoryParticipant):
    """A participant that supplies `value` at the place named by `at`, until `at` is cleared."""

    def __init__(self, at: str, value: Any) -> None:
        super().__init__("loader")
        self.at, self.value = at, value

    async def describe(self) -> Mapping[str, Any]:
        return {"kind": self.value} if self.at == "describe" else {}

    async def commit(self, attempt: Attempt) -> Mapping[str, Any]:
        facts = await super().commit(attempt)
        async with attempt.part() as part:
            if self.at == "document":
                part.document("state", self.value)
            if self.at == "record":
                write = part.records("turns")
                write({"turn": 1})
                await attempt.in_thread(lambda: write(self.value))
        return {**facts, "state": self.value} if self.at == "commit" else facts

    async def cut(self, attempt: Attempt) -> Any:
        await super().cut(attempt)
        if self.at == "no mapping":
            return [self.value]
        return {"state": self.value} if self.at == "cut" else None

    async def restore(self, restore: Restore) -> Mapping[str, Any]:
        facts = await super().restore(restore)
        return {**facts, "state": self.value} if self.at == "restore" else facts


def engine_of(
    store: Store, participant: MemoryParticipant
) -> tuple[SnapshotEngine, MemoryParticipant]:
    other = MemoryParticipant("gym")
    return SnapshotEngine(CONFIG, store, [participant, other]), other


PLACES = [
    ("document", "commit", "state.json: loader.cursor[3]: nan"),
    ("record", "commit", "turns.jsonl:2: loader.cursor[3]: nan"),
    ("commit", "commit", "facts: state.loader.cursor[3]: nan"),
    ("cut", "cut", "facts: state.loader.cursor[3]: nan"),
    ("no mapping", "cut", "facts: a value of type list instead of a mapping"),
    ("describe", "seal", "describe: kind.loader.cursor[3]: nan"),
]


@pytest.mark.parametrize("store", [lambda _: MemoryStore(), FolderStore], ids=["memory", "folder"])
@pytest.mark.parametrize(("at", "step", "said"), PLACES, ids=[at for at, *_ in PLACES])
async def test_a_bad_value_aborts_the_save_and_the_trainer_continues(
    at: str, step: str, said: str, store: Callable[[Path], Store], tmp_path: Path
) -> None:
    loader = Careless(at, BAD)
    engine, other = engine_of(store(tmp_path), loader)
    outcome = await engine.save()
    assert isinstance(outcome, Aborted)
    cause = outcome.cause
    assert (cause.reason, cause.participant) == (AbortReason.BAD_VALUE, "loader")
    assert cause.step == step
    assert cause.detail.startswith(said)
    assert not loader.is_held
    assert not other.is_held
    loader.at = ""
    assert isinstance(await engine.save(), Saved), "the trainer goes on"
    await engine.close()


@pytest.mark.parametrize(
    ("letters", "at", "step", "said"),
    [
        (5000, "commit", "commit", "facts: 5022 bytes; the limit"),
        (5000, "describe", "seal", "describe: 5011 bytes; the limit"),
        (3000, "cut", "seal", "most of it is loader's facts"),  # Only the total is too large.
    ],
)
async def test_facts_too_large_for_the_manifest_abort_the_save_and_are_named(
    letters: int, at: str, step: str, said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(operation, "MANIFEST_BYTES", 4000)
    monkeypatch.setattr(manifest, "LIMIT_BYTES", 4000)
    loader = Careless(at, "x" * letters)
    engine, _ = engine_of(MemoryStore(), loader)
    outcome = await engine.save()
    assert isinstance(outcome, Aborted)
    cause = outcome.cause
    assert (cause.reason, cause.participant) == (AbortReason.BAD_VALUE, "loader")
    assert cause.step == step
    assert said in cause.detail
    loader.at = ""
    assert isinstance(await engine.save(), Saved)


@pytest.mark.parametrize("at", ["document", "record", "commit", "cut", "describe"])
async def test_tuples_are_restored_as_lists_and_number_keys_as_strings(
    at: str, tmp_path: Path
) -> None:
    read = {"turns": {"7": [1, [2, 3]]}}

    class Reads(Careless):
        async def restore(self, restore: Restore) -> Mapping[str, Any]:
            part = restore.saved()
            if at == "document":
                assert part.document("state") == read
            if at == "record":
                assert list(part.records("turns")) == [{"turn": 1}, read]
            return await super().restore(restore)

    loader = Reads(at, {"turns": {7: (1, (2, 3))}})
    engine, _ = engine_of(FolderStore(tmp_path), loader)
    outcome = await engine.save()
    assert isinstance(outcome, Saved)
    if at in ("commit", "cut"):
        assert outcome.facts["loader"]["state"] == read
    await engine.close()
    engine, _ = engine_of(FolderStore(tmp_path), loader)
    assert (await engine.restore()).snapshot == outcome.snapshot
    await engine.close()


async def test_private_facts_may_have_any_type_and_are_not_saved() -> None:
    class Private(MemoryParticipant):
        async def commit(self, attempt: Attempt) -> Mapping[str, Any]:
            return {**await super().commit(attempt), "_keys": frozenset({1})}

    engine, _ = engine_of(MemoryStore(), Private("loader"))
    outcome = await engine.save()
    assert isinstance(outcome, Saved)
    assert outcome.facts["loader"] == {"items": 0}


async def test_facts_are_copied_when_the_hook_returns() -> None:
    class Changes(MemoryParticipant):
        async def commit(self, attempt: Attempt) -> Mapping[str, Any]:
            self.said: dict[str, Any] = {**await super().commit(attempt), "turns": [1]}
            return self.said

        async def cut(self, attempt: Attempt) -> None:
            await super().cut(attempt)
            self.said["turns"].append(math.nan)

    engine, _ = engine_of(MemoryStore(), Changes("loader"))
    outcome = await engine.save()
    assert isinstance(outcome, Saved)
    assert outcome.facts["loader"]["turns"] == [1]


@pytest.mark.parametrize("at", ["describe", "restore"])
async def test_a_bad_value_rolls_back_a_restore_and_its_location_is_reported(at: str) -> None:
    store, loader = MemoryStore(), Careless("", BAD)
    engine, other = engine_of(store, loader)
    assert isinstance(await engine.save(), Saved)
    store.crash()
    engine, other = engine_of(MemoryStore(store.disk), loader)
    loader.at = at
    with pytest.raises(RestoreFailed, match=r"by loader.*cursor\[3\]: nan"):
        await engine.restore()
    assert not loader.is_held
    assert not other.is_held
    loader.at = ""
    await engine.restore()
