"""Damage with valid digests: a record is changed, and the manifest is re-signed without a key.

A snapshot that contradicts itself is refused, and `verify` finds every such case without a server.
A consistent one is just a different snapshot, which only a key can detect (F3.2).
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from quiesce import Restored
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.query import inspection
from quiesce.storage.format.names import MANIFEST
from tests.crashes.forging import places, put, rewrite
from tests.crashes.saved_job import SavedJob, ThreeSpeeds, with_saved_job
from tests.harness.job import InProcessTrainer
from tests.http_faults.scenarios import finish

# Values that another program or a user's script could have written.
OTHERS: tuple[Any, ...] = (None, True, -1, 10**6, 1.5, "", "call-9", "p0_g0", [], {}, [1], {"a": 1})


def _anothers(values: list[Any]) -> None:
    for record in values:
        record["rollout_id"] = record["rollout_id"].replace("p1_g0", "p9_g9")


def _trained_ahead(lines: list[Any]) -> None:
    for line in lines:
        if line["list"] == "totals":
            line["record"]["trained_step"] = 5


def _with(**changes: Any) -> Callable[[list[Any]], object]:
    return lambda values: values[0].update(changes)


# For each contradiction: the prefixes of the files to change, the edit, and the expected message.
NAMED: dict[str, tuple[tuple[str, ...], Callable[[list[Any]], object], str]] = {
    "a training row that the ledger names": (
        ("data_plane/train",),
        _with(key="p9_g9"),
        "training row",
    ),
    "a capture row that a history names": (
        ("data_plane/capture",),
        _with(key="p9_g9/call-1"),
        "capture row",
    ),
    "a model call that a continuation names": (
        ("gym/policy/policy/ledger", "gym/policy/policy/rows"),
        _anothers,
        "p1_g0 was saved after call-1, which no policy server has",
    ),
    "a session at another revision": (
        ("gym/resource/tools/sessions",),
        _with(revision=7),
        "needs revision 1 of its session in 'tools', but the saved revision is 7",
    ),
    "a ledger ahead of the checkpoint": (
        ("controller/bookkeeping",),
        _trained_ahead,
        "step 5 .* checkpoint .* step 0",
    ),
    "a newer schema": ((MANIFEST,), _with(schema_version=4), "schema version 4; this program"),
    "an older schema": ((MANIFEST,), _with(schema_version=0), "schema version 0; this program"),
    "another format of a part": (
        (MANIFEST,),
        lambda values: values[0]["formats"].update(gym=2),
        "'gym': format version 2 in the snapshot; this program reads version 1",
    ),
}


@pytest.mark.tries("contradictions: named")
def test_each_contradiction_is_reported_with_its_own_message(
    tmp_path: Path, tried: Callable[[], None]
) -> None:
    async def walk(whole: SavedJob) -> None:
        trainer = whole.job.start_trainer()
        for files, edit, said in NAMED.values():
            for file in whole.content:
                if file.startswith(files):
                    rewrite(whole.snapshot, file, edit)
            for refused in (_verdict(whole), await _outcome(trainer)):
                assert re.search(said, refused or "restored"), (said, refused)
            whole.put_back()
            tried()
        trainer.process.kill()
        await finish(whole.job)

    with_saved_job(tmp_path / "root", walk, plain_files=True)


@pytest.mark.tries("contradictions: a value changed, digests right")
def test_verify_and_restore_agree_on_a_changed_value(
    tmp_path: Path, tried: Callable[[], None], sample: Callable[..., list[Any]]
) -> None:
    """Both accept the snapshot or both reject it, and neither fails with an internal error."""

    async def walk(whole: SavedJob) -> None:
        job, trainer = whole.job, None
        cases = [(place, other) for place in places(whole.content) for other in OTHERS]
        for place, other in sample(cases, 75):
            put(whole.snapshot, place, other)
            if trainer is None:
                job = ThreeSpeeds(whole.root)
                trainer = job.start_trainer()
            found, refused = _verdict(whole), await _outcome(trainer)
            # Only the loader itself can validate its saved position.
            if not (refused and _is_of_loader(whole, place)):
                assert bool(found) == bool(refused), (place, other, found, refused)
            if refused is None:
                trainer.process.kill()
                trainer = None
            whole.put_back()
            tried()

    with_saved_job(tmp_path / "root", walk, plain_files=True)


def _is_of_loader(whole: SavedJob, place: Any) -> bool:
    file, line, _ = place
    return file.startswith("controller/") and (
        b'"list":"loader"' in whole.content[file].splitlines()[line]
    )


def _verdict(whole: SavedJob) -> str | None:
    """Return the reason why `verify`, which needs no server, rejects the snapshot, or None."""
    refused = None
    try:
        inspection.verify(whole.snapshot)
    except SnapshotRejected as error:
        refused = str(error)
    assert "bug" not in (refused or ""), refused
    return refused


async def _outcome(trainer: InProcessTrainer) -> str | None:
    """Return why the restore was refused, or None if it worked. Other outcomes fail the test."""
    try:
        restored = await trainer.does(trainer.engine.restore(if_none="start"))
    except SnapshotRejected as error:
        return str(error)
    assert isinstance(restored, Restored)
    return None
