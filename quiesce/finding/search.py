"""Where to look for rollouts, and which of a rollout's runs is the newest."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from attrs import evolve, frozen

from quiesce.cli.buckets import looked_into
from quiesce.cli.command import Failed
from quiesce.cli.places import path_of, surveyed
from quiesce.finding import kept_files
from quiesce.finding.kept_files import KeptLine, Warn
from quiesce.finding.saved import rollouts_in
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.participants.histories.found import Found, names_of
from quiesce.participants.histories.history import History
from quiesce.participants.histories.kept import FOLDER
from quiesce.participants.histories.kept_lines import Head
from quiesce.storage.folder.key import key_of
from quiesce.storage.format import names

log = logger("quiesce.rollouts")

TRIES = 5  # to read the newest snapshot before retention deletes it


@frozen
class _Run:
    """One run of a rollout: what the snapshot has of it, its kept line, or both."""

    head: Head
    saved: Found | None = None
    kept: KeptLine | None = None

    @property
    def age(self) -> tuple[int, int, bool]:
        """Greater is newer. Run numbers repeat after a restore of an older snapshot."""
        return self.head.incarnation, self.head.run, self.kept is not None


class Search:
    """The rollouts below `root`: a root or its URL, a snapshot, a kept folder or a kept file.

    Of kept rollouts only the places are held in memory. forkable: with rows and sessions. Raises
    `Failed` with what to name instead, SnapshotRejected, OSError.
    """

    def __init__(
        self, root: Path | str, snapshot: str | None, key: bytes | None, warn: Warn,
        *, forkable: bool = False,
    ) -> None:  # fmt: skip
        self._warn, self._forkable = warn, forkable
        self.snapshot: str | None = None
        self.saved: list[Found] = []
        self._one_snapshot = False  # what has ended since then is not asked for
        self.files = [] if snapshot is not None else _kept_files_at(str(root))
        if not self.files:
            self._read_root(str(root), snapshot, key)

    def _read_root(self, root: str, snapshot: str | None, key: bytes | None) -> None:
        for _ in range(TRIES):
            with looked_into(root, key, "newest", snapshot) as where:
                self._one_snapshot = where.snapshot is not None
                self.snapshot = where.snapshot or surveyed(where.root, key).newest
                try:
                    if self.snapshot is not None:
                        folder = where.root / self.snapshot
                        self.saved = rollouts_in(folder, key, self._warn, forkable=self._forkable)
                except SnapshotRejected:
                    if os.path.lexists(folder):
                        raise
                    continue
                self.files = kept_files.files_in(where.root / FOLDER)
                if self.snapshot is None and not self.files:
                    raise Failed(
                        f"{where.name} has no snapshot on the current line, and no kept rollouts: "
                        f"see quiesce list {where.name}"
                    )
                return
        raise Failed(f"{self.snapshot} was deleted while it was read, as were others: try again")

    def newest(self) -> Iterator[Found]:
        """The newest run of each rollout."""
        newest: dict[str, _Run] = {}
        for run in self._runs():
            known = newest.get(run.head.rollout_id)
            if known is None or run.age >= known.age:
                newest[run.head.rollout_id] = run
        return self._loaded(newest.values())

    def every(self) -> Iterator[Found]:
        """Every run, also those that failed or that a restore has undone."""
        return self._loaded(self._runs())

    def one(self, name: str) -> Found | None:
        """The newest run that is called so (`names_of`)."""
        runs = [run for run in self._runs() if name in names_of(run.head)]
        runs.sort(key=lambda run: run.age)
        return next(self._loaded(reversed(runs)), None)

    def _runs(self) -> Iterator[_Run]:
        """The kept ones in the order of their ends, then those of the snapshot."""
        saved = {run.head.rollout_id: run for run in (_Run(f.head, f) for f in self.saved)}
        for file in self.files:
            for line in kept_files.lines_in(file, self._warn):
                known = saved.get(line.head.rollout_id)
                other: KeptLine | None = line
                if known is not None and _is_line_of(line, known):
                    saved[line.head.rollout_id], other = evolve(known, kept=line), known.kept
                if other is not None and not self._one_snapshot:
                    yield _Run(other.head, kept=other)
        yield from saved.values()

    def _loaded(self, runs: Iterable[_Run]) -> Iterator[Found]:
        for run in runs:
            kept = run.kept and kept_files.load(run.kept, self._warn, with_rows=self._forkable)
            if kept and run.saved:
                history = evolve(kept.history, prompt=run.saved.history.prompt)
                yield evolve(run.saved, history=history, source=kept.source)
            elif found := kept or run.saved:
                yield found


def _is_line_of(line: KeptLine, run: _Run) -> bool:
    """Is this the finished run that the snapshot knows, mostly without its journal?"""
    finished = run.saved is not None and run.saved.history.finished
    earlier = line.head.incarnation <= run.head.incarnation
    return finished and earlier and line.head.run == run.head.run


def _kept_files_at(given: str) -> list[Path]:
    """If it names a kept folder or file."""
    if "://" in given:
        return []
    path = path_of(given)
    if path.is_file() and path.suffix == ".jsonl":
        in_snapshot = any(names.is_snapshot(parent.name) for parent in path.parents)
        return [] if in_snapshot else [path]
    if (path / "root.json").exists():
        return []
    return kept_files.files_in(path)


def read(
    root: Path | str,
    *,
    snapshot: str | None = None,
    key: bytes | Path | str | None = None,
    forkable: bool = False,
) -> Iterator[History]:
    """The newest history of each rollout, one at a time. Safe beside a running job.

    root: a root or its URL (the snapshot that `restore()` takes, and the rollouts kept in
    `ROOT/rollouts`), a snapshot's folder, or a kept folder or file. snapshot: only the rollouts of
    this one. key: of a signed root, as for `FolderStore`. forkable: also fill in `rows` and
    `sessions`. Raises ValueError if there is nothing to read, SnapshotRejected, OSError.
    """
    try:
        search = Search(root, snapshot, key_of(key), log.warning, forkable=forkable)
    except Failed as error:
        raise ValueError(str(error)) from None
    return (found.history for found in search.newest())
