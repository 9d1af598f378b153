"""Reads the rollouts of one snapshot by joining its parts. Checksums are verified on reading."""

from __future__ import annotations

import contextlib
import json
import shutil
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import partial
from importlib.util import find_spec
from itertools import chain
from pathlib import Path
from typing import Any

from attrs import evolve, frozen

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import SavedPart
from quiesce.participants.controller.ledger import BEGAN_AFTER, MASKED, LedgerEntry, RolloutLedger
from quiesce.participants.controller.loader import StepPosition
from quiesce.participants.controller.participant import changed_records
from quiesce.participants.controller.rescored import RescoredResults
from quiesce.participants.controller.restoring import ControllerState, reopened
from quiesce.participants.data_plane.packed import PackedRow, unpack_row
from quiesce.participants.data_plane.participant import INSPECTED
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, Row
from quiesce.participants.data_plane.records import RowRecord, SavedRows, parse_content
from quiesce.participants.gym.protocol import placement, wire
from quiesce.participants.gym.protocol.ends import OUTAGES, RESULT_ENDS, Outage
from quiesce.participants.gym.saved import agents
from quiesce.participants.gym.saved.agents import RetainedResult, SavedRun
from quiesce.participants.gym.saved.chunked_records import join_increments, parse_increment
from quiesce.participants.gym.saved.programs import SAVE_POINTS
from quiesce.participants.gym.saved.resources import EMPTY_LOG, LoggedRequests, SavedLog
from quiesce.participants.histories.forking import ForkPoint
from quiesce.participants.histories.found import StoredHistory, generated, versions_in
from quiesce.participants.histories.history import History, turns_of
from quiesce.participants.histories.images import with_images
from quiesce.participants.local import records as local_records
from quiesce.participants.local.catch_up import group_of
from quiesce.participants.local.exchange import exported
from quiesce.participants.transfer_queue.contents import CHECKPOINT
from quiesce.query import inspection
from quiesce.query.archive_files import Warn
from quiesce.query.inspection import predict_restore
from quiesce.query.tail import LoggedWork
from quiesce.storage.folder.reader import open_snapshot, read_manifest
from quiesce.storage.format.manifest import Manifest, check_formats
from quiesce.storage.journal.journal import Kind, with_blobs
from quiesce.storage.journal.values import plain_result
from quiesce.storage.parts.part import SavedFolder, has_records
from quiesce.storage.parts.shared_log import TAIL_FACT
from quiesce.util import strict

# -- training rows and token-capture rows --------------------------------------------------------


def _training_rows(plane: SavedPart) -> Iterator[tuple[str, Row]]:
    """Yield each rollout's id and training row from a snapshot, with the tokens still encoded."""
    return ((record.key, parse_content(record)[1]) for record in _records(plane, TRAIN))


def _capture_rows(plane: SavedPart, keys: Collection[str]) -> dict[str, Row]:
    """Return the saved token ids and logprobs of the model calls with these keys, where present."""
    records = _records(plane, CAPTURE) if keys else ()
    return {
        record.key: unpack_row(parse_content(record)[1]) for record in records if record.key in keys
    }


def _pickled_capture_rows(plane: SavedPart, keys: Collection[str]) -> dict[str, Row]:
    """Return token-capture rows from TransferQueue's own pickled checkpoint.

    The result is empty if there is no such checkpoint, or TransferQueue is not installed.
    """
    has_checkpoint = any(f"/{CHECKPOINT}/" in entry.path for entry in plane.files())
    if not (keys and has_checkpoint and find_spec("transfer_queue")):
        return {}
    from quiesce.participants.transfer_queue.checkpoint import rows_in

    return rows_in(plane, CAPTURE, keys)


def _with_training_row(found: StoredHistory, row: Row) -> StoredHistory:
    """Return `found` with the result, counts and parent from the rollout's training data, `row`.

    Any column may be missing, because a trainer can define its own row format.
    """
    history, turns = found.history, row.get("turns")
    if history.result is None and history.error is None:
        cause = next((cause for cause in OUTAGES if cause == row.get(MASKED)), None)
        error = None if cause is None else str(Outage(cause, "its row is masked"))
        if row.get("end") not in RESULT_ENDS and "attempts" in row:
            error = error or str(row.get("error"))
        history = evolve(history, finished=True, result=_result(row), error=error)
    turns = turns if type(turns) is int else found.turns
    parent = row["parent"] if isinstance(row.get("parent"), str) else found.parent
    return evolve(
        found,
        history=history,
        turns=turns,
        tokens=generated(row),
        parent=parent,
        versions=versions_in([row]),
    )


def _result(row: Row) -> Any:
    """Return the result stored in a training row, or else only its reward, or else None."""
    with contextlib.suppress(KeyError, TypeError, ValueError):
        return plain_result(json.loads(row["result"]))
    return {"reward": row["reward"]} if "reward" in row else None


def _records(plane: SavedPart, partition: str) -> Iterator[RowRecord]:
    """Yield the saved records of one data plane partition, if the snapshot has it."""
    saved = SavedRows(plane, INSPECTED)
    if saved.is_logged or saved.has(partition):
        yield from saved.records(partition)


# -- the folders of Gym servers ------------------------------------------------------------------


@frozen
class _ServerFolder:
    """One server's files in a snapshot."""

    gym: SavedPart
    kind: str
    name: str

    def read(self, records: str) -> Iterator[Any]:
        """Iterate over this server's saved records of one kind, such as "sessions"."""
        return self.gym.records(f"{self.kind}/{self.name}/{records}")


def _servers_with(gym: SavedPart, kind: str, records: str) -> list[_ServerFolder]:
    """Return the snapshot's folders of the servers of this kind that saved a `records` file.

    `records` is a name such as "sessions". Servers without that file are skipped, because a
    third-party server may save in another format.
    """
    files = (placement.split_path(entry.path) for entry in gym.files())
    servers = sorted({name for file_kind, name, _ in files if file_kind == kind})
    found = (name for name in servers if has_records(gym, f"{kind}/{name}/{records}"))
    return [_ServerFolder(gym, kind, name) for name in found]


def _saved_sessions(records: Iterable[Any]) -> Iterator[dict[str, Any]]:
    """Yield each session in the form of one line of sessions.jsonl, with its parts joined.

    Raises:
        ValueError: A record is invalid.
    """

    def parts() -> Iterator[tuple[str, int, dict[str, Any], LoggedRequests]]:
        """Yield each saved piece of a session as (rollout id, number, line, requests)."""
        for record in records:
            line, number, (requests, events) = parse_increment(record, 2)
            log = line.get("requests")
            log = EMPTY_LOG if log is None else strict.read(SavedLog, log, "a session")
            yield line["rollout_id"], number, line, LoggedRequests.of(log, (requests, events))

    for line, saved in join_increments(parts()):
        yield line | {"requests": strict.write(saved.complete.saved())}


# -- joining the parts ---------------------------------------------------------------------------


def rollouts_in(
    snapshot: Path,
    key: bytes | None,
    warn: Warn,
    *,
    forkable: bool,
    copies: bool = False,
    with_tail: bool = False,
) -> list[StoredHistory]:
    """Return all rollouts in a snapshot.

    Args:
        forkable: Also load each model call's tokens and the tool sessions, which forks need.
        copies: Read a temporary copy, which a running job cannot prune meanwhile.
        with_tail: Also read what the job has logged since the snapshot, as a restore does (F14).

    Raises:
        SnapshotRejected: The snapshot cannot be used.
        OSError: Reading failed.
    """
    manifest = read_manifest(snapshot, key)
    root = snapshot.parent
    try:
        with _copied(manifest, root) if copies else contextlib.nullcontext(root) as source:
            parts = _our_parts(manifest, source)
            has_tail = with_tail and TAIL_FACT in manifest.facts.get("data_plane", {})
            tail = None
            if has_tail or inspection.is_logged(manifest):
                tail = LoggedWork(manifest, parts["data_plane"], root if has_tail else None, key)
            return _Snapshot(manifest, parts, forkable, tail).rollouts(warn)
    except SnapshotRejected as error:
        raise error.of(manifest.id) from error
    except ValueError as error:
        raise SnapshotRejected(manifest.id, "its rollouts", str(error)) from error


@contextlib.contextmanager
def _copied(manifest: Manifest, root: Path) -> Iterator[Path]:
    """Yield a temporary root with the snapshot's built-in parts. Missing files stay missing."""
    with tempfile.TemporaryDirectory(prefix="quiesce-") as temporary:
        with contextlib.ExitStack() as stack:
            sources = {}
            for entry in manifest.files:  # Opening takes no time, and open files outlive a prune.
                part, _, file = entry.path.partition("/")
                if part in inspection.OURS:
                    with contextlib.suppress(FileNotFoundError):
                        fd, _ = SavedFolder(root, manifest.id, part, [entry]).open_file(file)
                        sources[entry.path] = stack.enter_context(open(fd, "rb"))
            for path, source in sources.items():
                target = Path(temporary, manifest.id, path)
                target.parent.mkdir(parents=True, exist_ok=True)
                with target.open("wb") as copy:
                    shutil.copyfileobj(source, copy)
        yield Path(temporary)


class _Snapshot:
    """Collects a snapshot's rollouts. Each `_add_` method merges in one source of information."""

    def __init__(
        self,
        manifest: Manifest,
        parts: Mapping[str, SavedPart],
        forkable: bool,
        tail: LoggedWork | None,
    ) -> None:
        self._manifest, self._forkable = manifest, forkable
        self._parts = parts
        self._tail = tail
        self._advanced = set[str]()  # the rollouts of which the log has more than the snapshot
        self._entries: list[LedgerEntry] = []
        self._rescored = RescoredResults({})
        self._new = partial(
            StoredHistory, source=manifest.id, incarnation=manifest.fence.incarnation
        )
        self._found: dict[str, StoredHistory] = {}
        self._row_keys: dict[str, tuple[str, ...]] = {}  # each rollout's token-capture row keys
        self._replies: dict[str, wire.RunReply] = {}
        self._programs = set[str]()  # agent servers that run programs

    def rollouts(self, warn: Warn) -> list[StoredHistory]:
        """Return the snapshot's rollouts, each merged from all parts that mention it."""
        parts = self._parts
        inspected = {name: _inspected(name, part) for name, part in parts.items()}
        if "gym" in parts:
            self._add_agents(parts["gym"])
        if (state := inspected.get("controller", {}).get("_state")) is not None:
            self._rescored = inspected["controller"]["_rescored"]
            if self._tail:
                state = self._add_tail(self._tail, state)
            steps = _steps_of_prompts(state)
            for entry in state.ledger.entries():
                if (
                    entry.is_side and entry.is_closed
                ):  # It has been returned, and is in the archive.
                    self._found.pop(entry.rollout_id, None)
                    self._row_keys.pop(entry.rollout_id, None)
                    continue
                self._entries.append(entry)
                self._add_entry(entry, state.forks.points.get(entry.group), steps.get(entry.prompt))
        self._add_start_overs(inspected, warn)
        if "data_plane" in parts:
            self._add_rows(parts["data_plane"])
        if self._tail:
            self._add_blobs(self._tail)
        if self._forkable:
            self._add_sessions(parts.get("gym"))
        played = self._local(parts["local_rollouts"]) if "local_rollouts" in parts else ()
        return [*self._found.values(), *played]

    def _add_agents(self, gym: SavedPart) -> None:
        """Add the running and finished rollouts that the agent servers saved."""
        self._programs = {server.name for server in _servers_with(gym, "agent", SAVE_POINTS)}
        for server in _servers_with(gym, "agent", "journals"):
            runs, _ = agents.read_part(server.read)
            for name, saved in runs.items():
                self._add_run(saved, server.name)
                self._change(name, agent=placement.service_of(server.name))

    def _add_run(self, saved: SavedRun | RetainedResult, server: str) -> None:
        name = saved.rollout_id
        if isinstance(saved, RetainedResult):
            self._found[name] = self._new(
                history=History.of_reply(saved.reply),
                state="finished",
                turns=None if saved.reply.journal else saved.reply.turns,
                kind=self._kind(server),
            )
            self._row_keys[name] = saved.reply.rows
            self._replies[name] = saved.reply
            return
        journal = saved.record()
        if journal.kind == "program":
            self._programs.add(server)
        history = History(rollout_id=name, run=saved.run.attempt_index, journal=journal)
        self._found[name] = self._new(history=history, state="running", kind=self._kind(server))
        self._row_keys[name] = tuple(entry.row for entry in turns_of(journal) if entry.row)

    def _add_tail(self, tail: LoggedWork, saved: ControllerState) -> ControllerState:
        """Replace what the servers have saved with what they have logged, and return the ledger."""
        state = saved
        if tail.changes:
            records = changed_records(self._parts["controller"], tail.changes)
            state = ControllerState.read(records)
            self._rescored = RescoredResults(records)
        if undone := {name for name in tail.shared_state_users if not tail.row(TRAIN, name)}:
            undone -= {entry.rollout_id for entry in saved.ledger.entries() if entry.needs_row}
            entries = (
                reopened(entry) if entry.rollout_id in undone else entry
                for entry in state.ledger.entries()
            )
            state = evolve(state, ledger=RolloutLedger(entries, state.ledger.totals))
        for before in saved.ledger.entries():
            name = before.rollout_id
            if (entry := state.ledger.get(name)) != before:
                self._advanced.add(name)
            if entry is None or (before.unfinished and not entry.unfinished):
                self._found.pop(name, None)  # The archive has its last run.
                self._row_keys.pop(name, None)
        for entry in state.ledger.unfinished_entries():
            if run := tail.run_of(entry):
                self._add_run(run, entry.server)
                self._advanced.add(entry.rollout_id)
        return state

    def _kind(self, server: str) -> Kind:
        """Return whether the named agent server runs programs or agent loops."""
        return "program" if server in self._programs else "loop"

    def _add_entry(self, entry: LedgerEntry, fork: ForkPoint | None, step: int | None) -> None:
        """Merge in the controller's record of a rollout, adding the rollout if it is new."""
        found = self._found.get(entry.rollout_id)
        if found is None or found.history.run < entry.lineage:  # that history was discarded
            self._row_keys.pop(entry.rollout_id, None)
            finished = entry.needs_row or entry.state == "trained"
            history = History(
                rollout_id=entry.rollout_id, run=entry.attempt_index, finished=finished
            )
            found = self._new(
                history=history, kind=self._kind(entry.server),
                state="running" if entry.state == "dispatched" else "reserved",
            )  # fmt: skip
        if (recording := self._rescored.recording_of(entry)) is not entry:
            # The archive has its new result under this run number.
            history = History(
                rollout_id=entry.rollout_id, run=recording.attempt_index, finished=True
            )
            found = evolve(found, history=history)
        if entry.state not in ("reserved", "dispatched"):
            found = evolve(found, state=entry.state)
        if entry.reason not in ("", BEGAN_AFTER) and (
            entry.starts_fresh or entry.state == "dropped"
        ):
            found = evolve(found, reason=wire.describe_reason(entry.reason))
        parent = None if fork is None else fork.parent
        self._found[entry.rollout_id] = evolve(found, parent=parent, step=step)
        self._change(
            entry.rollout_id,
            prompt=None if entry.is_side else entry.prompt,
            agent=placement.service_of(entry.server) or None,
        )

    def _add_start_overs(self, inspected: Mapping[str, Mapping[str, Any]], warn: Warn) -> None:
        """Mark the rollouts that a restore would start over, or that had not started."""
        try:
            predicted = predict_restore(self._manifest, inspected)
        except SnapshotRejected as error:
            warn(f"a restore refuses {self._manifest.id}: {error.reason}")
            return
        for name in set(predicted.not_started) - self._advanced:
            self._found[name] = evolve(self._found[name], state="reserved")
        for name, reason in predicted.started_over.items():
            if name in self._advanced:
                continue
            found = self._found.get(name) or self._new(
                history=History(rollout_id=name), state="running"
            )
            self._found[name] = evolve(
                found, state="starts_over", reason=wire.describe_reason(reason)
            )

    def _add_rows(self, plane: SavedPart) -> None:
        """Merge in the rollouts' training rows and per-call token rows from the data plane."""
        logged = self._logged_rows(TRAIN, (it.rollout_id for it in self._entries if it.needs_row))
        entries = {entry.rollout_id: entry for entry in self._entries}
        for name, row in chain(_training_rows(plane), logged.items()):
            if name in self._found:
                current = self._rescored.current_row(entries.get(name), row)
                self._found[name] = _with_training_row(self._found[name], current)
        for name, keys in self._row_keys.items():
            if self._tail and (versions := self._tail.versions_of(keys)):
                self._found[name] = evolve(self._found[name], versions=versions)
        wanted = {
            name: keys
            for name, keys in self._row_keys.items()
            if self._forkable or self._found[name].state == "finished"
        }
        needed = {key for keys in wanted.values() for key in keys}
        captured = _capture_rows(plane, needed)
        logged = self._logged_rows(CAPTURE, needed)
        captured |= {key: unpack_row(row) for key, row in logged.items()}
        if self._forkable and not self._tail:  # plain inspection must never unpickle anything
            captured |= _pickled_capture_rows(plane, needed)
        for name, keys in wanted.items():
            rows = {key: captured[key] for key in keys if key in captured}
            if rows and self._found[name].history.finished:
                self._found[name] = evolve(self._found[name], tokens=generated(*rows.values()))
            if self._forkable:
                history = evolve(self._found[name].history, rows=rows)
                self._change(name, rows=with_images(history, self._replies.get(name)).rows)

    def _add_blobs(self, logged: LoggedWork) -> None:
        """Put the states that the log has as blobs into the journals that refer to them."""
        for entry in self._entries:
            journal = self._found[entry.rollout_id].history.journal
            read = partial(logged.blob_of, entry)
            self._change(entry.rollout_id, journal=with_blobs(journal, read))

    def _logged_rows(self, partition: str, keys: Iterable[str]) -> dict[str, PackedRow]:
        tail = self._tail
        return {key: row for key in keys if (row := tail.row(partition, key))} if tail else {}

    def _add_sessions(self, gym: SavedPart | None) -> None:
        """Attach each saved or logged tool session to its rollout's history."""
        for server in _servers_with(gym, "resource", "sessions") if gym else ():
            self._attach(placement.service_of(server.name), server.read("sessions"))
        if self._tail:
            for service in self._tail.services():
                for entry in self._entries:
                    records = self._tail.session_of(entry, service)
                    # The log also has the records of sandboxes, judges and policy servers.
                    self._attach(service, (each for each in records if "answers" in each))

    def _attach(self, service: str, records: Iterable[Any]) -> None:
        for line in _saved_sessions(records):
            if found := self._found.get(line["rollout_id"]):
                sessions = {**found.history.sessions, service: line}
                self._change(line["rollout_id"], sessions=sessions)

    def _change(self, name: str, **fields: Any) -> None:
        """Replace the given fields in the history of the rollout `name`."""
        found = self._found[name]
        self._found[name] = evolve(found, history=evolve(found.history, **fields))

    def _local(self, part: SavedPart) -> Iterator[StoredHistory]:
        """Yield the rollouts that ran in the trainer's process, without unpickling anything."""
        stored, schedule = local_records.read(part)
        ended = set(schedule.finished)
        for played in stored.histories.values():
            finished, claimed = played.name in ended, group_of(played.name) in schedule.consumed
            yield self._new(
                history=exported(played, finished=finished),
                state="claimed" if claimed else "finished" if finished else "running",
                kind="local", turns=played.call_count,
            )  # fmt: skip


def _steps_of_prompts(state: ControllerState) -> dict[int, int]:
    """Return the step of each prompt that a trainer has chosen. A stream's have none in advance."""
    if not state.loader or "steps" not in state.loader:
        return {}
    steps = strict.read(StepPosition, state.loader, "the loader's position").steps
    return {number: int(step) for step, prompts in steps.items() for number in prompts.numbers}


def _our_parts(manifest: Manifest, root: Path) -> dict[str, SavedPart]:
    """Return the saved files of each built-in component, by name.

    Plugins are left out, because reading their files might unpickle untrusted data.
    """
    saved = open_snapshot(manifest, root)
    parts = {name: saved.part(name) for name in inspection.OURS if name in manifest.formats}
    ours = {
        name: part
        for name, part in parts.items()
        if any(inspection.OUR_FILES[name].match(entry.path) for entry in part.files())
    }
    check_formats(manifest, {name: inspection.OURS[name].format_version for name in ours}, ours)
    return ours


def _inspected(name: str, part: SavedPart) -> Mapping[str, Any]:
    """Return the result of a snapshot part's `inspect` function, or {} if it has none."""
    inspect = inspection.inspector(name, {entry.path for entry in part.files()})
    return {} if inspect is None else inspect(part)
