"""A trainer with real Gym servers, data plane and controller, whose saves meet one disk fault after
another. `check` verifies the same conditions after every kind of fault."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
from pathlib import Path

from quiesce.fsm.ports.outcome import Saved, SaveOutcome, Unresolved
from quiesce.fsm.tables import hold
from quiesce.storage.disk import durable
from quiesce.storage.folder.draft import POLL_EVERY_S
from quiesce.storage.folder.reader import verify_snapshot
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.parts.part import SavedFolder
from tests.cluster import GROUP_SIZE, GROUPS, JobAttempt, replicas
from tests.faults.disk import FOR_EVER, descriptors
from tests.folders import folders

SERVERS = replicas(1, 1)
ANSWERS = GROUPS * GROUP_SIZE + 2  # The model blocks after these replies, early in the second turn.
BEGINNING = re.compile(r'"beginning": {[^}]*}')  # This session field differs in each attempt.


class DiskFaultTrainer:
    """A trainer whose rollouts wait for the model, so that every snapshot has the same content."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.cluster = JobAttempt(root, SERVERS, answers=ANSWERS)
        self.reference: dict[str, list[str]] = {}
        self._opened = FOR_EVER

    async def begin(self) -> None:
        """Start the job and save two snapshots, so that each later save prunes one."""
        await self.cluster.engine.restore(if_none="start")
        await self.cluster.play()
        for _ in range(2):
            last = await self.save_well()
        self.reference = content_of(self.root, last)
        self._opened = len(descriptors(self.root))

    async def save_well(self) -> str:
        """Save on a healthy disk, and check that earlier attempts left no file open."""
        outcome = await self.cluster.engine.save()
        assert isinstance(outcome, Saved), outcome
        assert outcome.durable
        assert outcome.unreleased == {}
        assert len(found := descriptors(self.root)) <= self._opened, found
        return outcome.snapshot

    async def check(self, outcome: SaveOutcome, known: list[str]) -> None:
        """Check a faulty save once the disk is healthy. `known` has the earlier snapshots' ids."""
        if isinstance(outcome, Unresolved):
            await asyncio.sleep(2 * POLL_EVERY_S)
        there = folders(self.root, "snapshot")
        new = sorted(set(there) - set(known))
        if isinstance(outcome, Saved):
            assert new == [outcome.snapshot], "the label says saved"
        elif not isinstance(outcome, Unresolved):
            assert new == [], f"the label says {outcome}"
        assert known[-1] in there, "the old one is still there"
        for snapshot in there:
            assert content_of(self.root, snapshot) == self.reference
        self.check_released()

    def check_released(self) -> None:
        assert {server.gate.phase for server in self.cluster.servers.values()} == {hold.OPEN}

    async def check_start(self) -> None:
        """Check that opening a copy of the root finds the newest snapshot and leaves no debris."""
        scratch = self.root.with_name("copy")
        shutil.copytree(self.root, scratch, symlinks=True)
        store = FolderStore(scratch)
        await store.open()
        await store.close()
        assert store._at_open[0] == folders(self.root, "snapshot")[-1]
        strange = set(durable.names_in(scratch)) - set(folders(scratch, "snapshot"))
        assert strange <= {"lock", "root.json", "lineage", "attempts.jsonl", "status.json"}
        shutil.rmtree(scratch)


def content_of(root: Path, snapshot: str) -> dict[str, list[str]]:
    """Verify the snapshot and return each part's records, however they are split into files."""
    manifest = verify_snapshot(root / snapshot)
    found: dict[str, list[str]] = {}
    for part in {entry.path.rpartition("/")[0] for entry in manifest.files}:
        saved = SavedFolder(root, snapshot, part, manifest.files)
        for entry in saved.files():
            name = re.sub(r"(-\d+|\.index)?\.jsonl?$", "", entry.path.rpartition("/")[2])
            if entry.path.endswith("l"):
                records = [json.dumps(record) for record in saved.records(name)]
                found[f"{part}/{name}"] = sorted(BEGINNING.sub("", record) for record in records)
    lines = found["controller/bookkeeping"]
    # The costs include failed attempts, so they vary.
    lines[:] = [line for line in lines if json.loads(line)["list"] != "costs"]
    return found
