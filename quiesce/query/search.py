"""Searches snapshots and archive files for rollouts, and picks the newest run of each."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import cached_property, partial
from itertools import chain, islice
from pathlib import Path
from typing import Any

from attrs import evolve, field, frozen

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.models.apis.content import value_of
from quiesce.monitoring.status import trainer_has_stopped
from quiesce.participants.histories.archive import FOLDER
from quiesce.participants.histories.archive_format import Depth
from quiesce.participants.histories.conversation import conversation, tokens
from quiesce.participants.histories.found import Head, StoredHistory, names_of
from quiesce.participants.histories.history import NO_JOURNAL, History
from quiesce.query import archive_files
from quiesce.query.archive_files import ArchivedLine, Warn
from quiesce.query.bucket_archive import BucketArchive
from quiesce.query.locations import Failed, fetched_root, load_catalog, path_of
from quiesce.query.saved import rollouts_in
from quiesce.storage.disk import durable
from quiesce.storage.disk.paths import is_root
from quiesce.storage.disk.tree import MAX_THREADS, run_parallel
from quiesce.storage.folder.key import load_key
from quiesce.storage.format.names import split_url
from quiesce.storage.journal.values import without_pickle
from quiesce.util.logs import logger

log = logger("quiesce.rollouts")

TRIES = 5  # retention may delete the newest snapshot while it is being read
MAX_WARNINGS = 10
_NUMBER = re.compile(r"[0-9]+")


@frozen
class FoundRun:
    """One run of a rollout, as found in the snapshot, in an archive file, or in both."""

    head: Head
    saved: StoredHistory | None = None
    archived: ArchivedLine | None = None

    @property
    def age(self) -> tuple[int, int, bool]:
        """A sort key that is greater for newer runs.

        Runs are ordered by which start of the trainer they belong to, and then by run number. Run
        numbers alone repeat after an older snapshot is restored.
        """
        return self.head.incarnation, self.head.run, self.archived is not None


class Search:
    """The rollouts found at one location. For archived ones, only file positions stay in memory.

    Args:
        root: A snapshot root or its URL, a snapshot's folder, or an archive folder or file.
        forkable: Also load token-capture rows and sessions.
        bucket: Where the archive files of a local root were moved.

    Raises:
        Failed: There is nothing to read. The message says what to pass instead.
        SnapshotRejected: The snapshot cannot be used.
        OSError: Reading failed.
    """

    def __init__(
        self, root: Path | str, snapshot: str | None, key: bytes | None, warn: Warn,
        *, forkable: bool = False, bucket: BucketArchive | None = None,
    ) -> None:  # fmt: skip
        self._report, self._warnings, self._forkable = warn, 0, forkable
        self.snapshot: str | None = None
        self.saved: list[StoredHistory] = []
        self.trainer_stopped = False
        self._one_snapshot = False  # if set, archived runs that the snapshot lacks are omitted
        self.files = [] if snapshot is not None else _archive_files_at(str(root))
        self._bucket = bucket
        self._uploaded: dict[str, int] = {}  # the size of each archive file in the bucket
        if self.files:
            return
        try:
            self._read_root(str(root), snapshot, key)
        except FileNotFoundError:
            if "://" in str(root) and snapshot is None:  # It may have an archive, but no root.
                self._add_uploaded(str(root), Path(os.devnull))  # No file is local.
            if not self.files:
                raise

    def _add_uploaded(self, root: str, folder: Path) -> None:
        """Add the files that have moved from the archive `folder` to a bucket."""
        if "://" in root:
            self._bucket = BucketArchive(split_url(root)[0])
        if self._bucket is not None:
            self._uploaded = {name: size for name, (size, _) in self._bucket.files().items()}
            self.files = sorted({*self.files, *(folder / name for name in self._uploaded)})
            return
        # The URL is not followed, because whoever wrote the folder would choose where we connect.
        with contextlib.suppress(OSError):
            url = durable.read_file(folder / archive_files.MOVED, 1000).decode(errors="replace")
            self._warn(f"Some finished rollouts are only in {url.strip()!r}. Read them there.")

    def _warn(self, problem: str) -> None:
        """Report a problem, unless MAX_WARNINGS have already been reported."""
        self._warnings += 1
        if self._warnings <= MAX_WARNINGS:
            self._report(problem)
        elif self._warnings == MAX_WARNINGS + 1:
            self._report("Further warnings about skipped rollouts are not shown.")

    def _read_root(self, root: str, snapshot: str | None, key: bytes | None) -> None:
        """Load a snapshot's rollouts and list the archive files, retrying if it is pruned."""
        for tried in range(TRIES):
            with fetched_root(root, key, "newest", snapshot) as where:
                self._one_snapshot = where.snapshot is not None
                self.snapshot = where.snapshot or load_catalog(where.root, key).newest
                try:
                    if self.snapshot is not None:
                        folder = where.root / self.snapshot
                        self.saved = rollouts_in(
                            folder,
                            key,
                            self._warn,
                            forkable=self._forkable,
                            copies=tried > 0,
                            with_tail=not self._one_snapshot,
                        )
                except SnapshotRejected:
                    if os.path.lexists(folder):
                        raise
                    continue
                self.files = archive_files.files_in(where.root / FOLDER)
                self._add_uploaded(root, where.root / FOLDER)
                self.trainer_stopped = trainer_has_stopped(where.root)
                if self.snapshot is None and not self.files:
                    raise Failed(
                        f"{where.name} has no snapshot that a restore would use, and no kept "
                        f"rollouts. See quiesce list {where.name}"
                    )
                return
        raise Failed(
            "Each snapshot was deleted while this command was reading it (the last was "
            f"{self.snapshot}). Try again."
        )

    def runs(self, *, every: bool = False) -> list[FoundRun]:
        """Return the newest run of each rollout, in natural order of ids (`p2` before `p10`).

        Args:
            every: Also return earlier runs, which failed or were undone by a restore.
        """
        runs = sorted(
            self._runs(self._lines(self.files)),
            key=lambda run: (_natural_sort_key(run.head.rollout_id), run.age),
        )
        return runs if every else list({run.head.rollout_id: run for run in runs}.values())

    def load(self, run: FoundRun, *, brief: bool = False) -> StoredHistory | None:
        """Load a run's history, or return None if its only copy is damaged or was deleted.

        Args:
            brief: Load only the summary and skip the recorded calls, which is many times faster.
        """
        depth: Depth = "figures" if brief else "rows" if self._forkable else "journal"
        archived = run.archived and archive_files.load(
            run.archived, self._read_line, self._warn, depth
        )
        saved = run.saved
        if archived and saved:
            sessions = saved.history.sessions or archived.history.sessions
            return evolve(
                archived, history=evolve(archived.history, sessions=sessions),
                state=saved.state, reason=saved.reason, incarnation=saved.incarnation,
                step=saved.step,
            )  # fmt: skip
        if archived:  # The ledger learns a moment later than the archive that a run has ended.
            return evolve(archived, step=self._steps.get(run.head.rollout_id))
        return saved

    @cached_property
    def _steps(self) -> dict[str, int | None]:
        return {found.history.rollout_id: found.step for found in self.saved}

    def newest(self) -> Iterator[StoredHistory]:
        """Iterate over the newest run of each rollout, skipping those that cannot be loaded."""
        return filter(None, map(self.load, self.runs()))

    def one(self, name: str) -> StoredHistory | None:
        """Load the newest run (attempt) with this name, or None if it is missing or damaged.

        A name is `p7_g2` (a rollout), `p7_g2@1` (its run 1) or `p7_g2@3.1` (its run 1 during the
        trainer's start number 3).
        """
        stops_early = self._uploaded and not self._one_snapshot
        lines = self._newest_lines(name) if stops_early else self._lines(self.files)
        alike = (run for run in self._runs(lines) if name.startswith(run.head.rollout_id))
        runs = sorted((run for run in alike if name in names_of(run.head)), key=lambda run: run.age)
        return self.load(runs[-1]) if runs else None

    def _read_line(self, line: ArchivedLine) -> tuple[bytes, str]:
        try:
            return archive_files.read_line(line)
        except OSError:
            if self._bucket is None:
                raise
            return self._bucket.read(line)

    def _lines(self, files: Sequence[Path]) -> Iterable[ArchivedLine]:
        if self._bucket is None:
            return (line for file in files for line in archive_files.lines_in(file, self._warn))
        return chain(*run_parallel([partial(self._lines_in, it, self._bucket) for it in files]))

    def _lines_in(self, file: Path, bucket: BucketArchive) -> list[ArchivedLine]:
        """Return the lines of a file that may move to the bucket at any moment."""
        if file.exists() and (lines := list(archive_files.lines_in(file, self._warn))):
            return lines
        size_bytes = self._uploaded.get(file.name) or bucket.files().get(file.name, (0, 0))[0]
        return bucket.lines_in(file, size_bytes, self._warn) if size_bytes else []

    def _newest_lines(self, name: str) -> list[ArchivedLine]:
        """Return the lines with this name in the newest files that have any, to save requests."""
        for end in range(len(self.files), 0, -MAX_THREADS):
            lines = self._lines(self.files[max(0, end - MAX_THREADS) : end])
            if found := [line for line in lines if name in names_of(line.head)]:
                return found
        return []

    def _runs(self, lines: Iterable[ArchivedLine]) -> Iterator[FoundRun]:
        """Yield the archived runs in the order they ended, and then the snapshot's runs."""
        saved = {run.head.rollout_id: run for run in (FoundRun(f.head, f) for f in self.saved)}
        for line in lines:
            in_snapshot = saved.get(line.head.rollout_id)
            other: ArchivedLine | None = line
            if in_snapshot is not None and _is_line_of(line, in_snapshot):
                saved[line.head.rollout_id] = evolve(in_snapshot, archived=line)
                other = in_snapshot.archived
            if other is not None and not self._one_snapshot:
                yield FoundRun(other.head, archived=other)
        yield from saved.values()


def _natural_sort_key(name: str) -> str:
    """Return a sort key that orders the numbers within names by value."""
    return _NUMBER.sub(lambda digits: f"{len(digits[0]):03d}{digits[0]}", name)


def _is_line_of(line: ArchivedLine, run: FoundRun) -> bool:
    """Return whether the archived `line` and the snapshot's `run` are the same finished run.

    If so, usually only the archive still has the run's recorded calls.
    """
    finished = run.saved is not None and run.saved.history.finished
    earlier = line.head.incarnation <= run.head.incarnation
    return finished and earlier and line.head.run == run.head.run


def _archive_files_at(argument: str) -> list[Path]:
    """Return the archive files if `argument` is an archive folder or file, and otherwise none.

    Raises:
        Failed: `argument` is an archive folder or file without any readable rollout.
    """
    if "://" in argument or is_root(path := path_of(argument)):
        return []
    if path.is_file() and path.suffix == ".jsonl":
        problems = list[str]()
        if next(archive_files.lines_in(path, problems.append), None) is None and problems:
            raise Failed(
                f"{argument} has no archived rollout that this release can read ({problems[0]})"
            )
        return [path]
    files = archive_files.files_in(path)
    if not files and path.name == FOLDER and path.is_dir():
        raise Failed(
            f"{argument} has no kept rollouts yet, because no finished rollout has been archived "
            "there"
        )
    return files


def read(
    root: Path | str,
    *,
    snapshot: str | None = None,
    key: bytes | Path | str | None = None,
    forkable: bool = False,
    rollout_id: str | None = None,
) -> Iterator[History]:
    """Iterate over the newest history of each saved rollout. It is safe while the job runs.

    Args:
        root: A snapshot root or its URL, a snapshot's folder, or a folder or file of archived
            rollouts. For a root, it reads the snapshot that `restore()` would choose, what a
            job has logged since, and the rollouts archived in `ROOT/rollouts`.
        snapshot: Read only the rollouts of this snapshot.
        key: The key of a signed root, as for `FolderStore`.
        forkable: Also load `History.rows` and `History.sessions`, which forks need.
        rollout_id: Read only this rollout, if it exists.

    Returns:
        The histories, ordered by rollout id.

    Raises:
        ValueError: There is nothing to read.
        SnapshotRejected: The snapshot cannot be used.
        OSError: Reading failed.
    """
    search = _search(root, snapshot, load_key(key), forkable=forkable)
    wanted = search.newest() if rollout_id is None else [search.one(rollout_id)]
    return (found.history for found in wanted if found)


def read_parent(root: Path, rollout_id: str, bucket: BucketArchive | None) -> History | None:
    """Return the history to fork from. The bucket has the root's archive files that were moved."""
    found = _search(root, None, load_key(None), forkable=True, bucket=bucket).one(rollout_id)
    return found.history if found else None


def _search(root: Path | str, snapshot: str | None, key: bytes | None, **options: Any) -> Search:
    try:
        return Search(root, snapshot, key, log.warning, **options)
    except Failed as error:
        raise ValueError(str(error)) from None


# -- filtering and sorting, with one history in memory at a time ---------------------------------


def summarize(found: StoredHistory) -> dict[str, Any]:
    """Return a JSON summary of a rollout, without its conversation.

    Its `tokens` field counts only the tokens that the model generated.
    """
    history = found.history
    return {
        "id": history.rollout_id,
        "run": history.run,
        "incarnation": found.incarnation,
        "kind": found.kind,
        "agent": history.agent,
        "state": found.state,
        "end": history.end,
        **{name: number(found) for name, number in NUMBERS.items()},
        "versions": list(found.versions),
        "prompt": history.prompt,
        "parent": history.parent or found.parent,
        "task": without_pickle(value_of(history.journal.task)) if history.journal.task else None,
        "error": history.error,
        "traceback": history.traceback or None,
        "reason": found.reason,
        "source": found.source,
    }


def _turns(found: StoredHistory) -> int | None:
    """Return a rollout's number of turns, or None if it is unknown."""
    return found.turns if found.history.journal == NO_JOURNAL else found.history.turns


def _tokens(found: StoredHistory) -> int | None:
    """Return a rollout's number of generated tokens, or None if it is unknown."""
    if found.tokens is not None or found.history.journal == NO_JOURNAL:
        return found.tokens
    return tokens(found.history)["generated"]


NUMBERS: Mapping[str, Callable[[StoredHistory], float | None]] = {
    "turns": _turns,
    "tokens": _tokens,
    "reward": lambda found: found.reward,
}


@frozen(kw_only=True)
class Selection:
    """Filters and a sort order for rollouts.

    Attributes:
        ranges: Inclusive bounds, keyed by a name in `NUMBERS`.
        sort: "id", or a name in `NUMBERS`. Rollouts that lack that number come last.
    """

    glob: str | None = None
    states: Collection[str] = ()
    ends: Collection[str] = ()
    ranges: Mapping[str, tuple[float, float]] = field(factory=dict)
    text: str | None = None
    sort: str = "id"
    descending: bool = False
    limit: int | None = None

    def of(self, runs: Sequence[FoundRun], search: Search) -> Iterator[StoredHistory]:
        """Yield the selected rollouts in order. `runs` must be sorted by id."""
        if self.sort == "id":
            matching = self._matching(reversed(runs) if self.descending else runs, search)
            chosen = (run for run, _ in matching)
        else:
            number, sign = NUMBERS[self.sort], -1 if self.descending else 1
            ranked = [(number(found), run) for run, found in self._matching(runs, search)]
            ranked.sort(key=lambda pair: (pair[0] is None, sign * (pair[0] or 0)))
            chosen = (run for _, run in ranked)
        return islice(filter(None, map(search.load, chosen)), self.limit)

    def _matching(
        self, runs: Iterable[FoundRun], search: Search
    ) -> Iterator[tuple[FoundRun, StoredHistory]]:
        """Yield each run that passes all filters, with its loaded history."""
        for run in runs:
            if self.glob is None or any(fnmatchcase(n, self.glob) for n in names_of(run.head)):
                found = search.load(run, brief=self.text is None)
                if found is not None and self._matches(found):
                    yield run, found

    def _matches(self, found: StoredHistory) -> bool:
        """Return whether a rollout's state, way of ending, metrics and text pass the filters."""
        if self.states and found.state not in self.states:
            return False
        if self.ends and found.history.end not in self.ends:
            return False
        for name, (least, most) in self.ranges.items():
            if (number := NUMBERS[name](found)) is None or not least <= number <= most:
                return False
        return self.text is None or _mentions(found, self.text.casefold())


def _mentions(found: StoredHistory, text: str) -> bool:
    """Return whether a rollout's task, result or conversation has this case-folded text."""
    readable = conversation(found.history)
    turns = [[turn["messages"], turn["reply"], turn["calls"]] for turn in readable["turns"]]
    places = [readable["task"], readable["result"], readable["error"], readable["setup"], turns]
    return any(text in words.casefold() for words in _texts(places))


def _texts(value: Any) -> Iterator[str]:
    """Yield the strings to search in a JSON value. Keys are skipped, as they match too often."""
    if isinstance(value, dict | list):
        for member in value.values() if isinstance(value, dict) else value:
            yield from _texts(member)
    elif isinstance(value, str):
        yield value
