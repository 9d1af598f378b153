"""The ledger, in which a policy server records each rollout's model calls."""

from __future__ import annotations

import asyncio
import itertools
from array import array
from collections import Counter
from collections.abc import Mapping
from functools import partial
from typing import Any

from attrs import define, field

from quiesce.models.images import ImageIds
from quiesce.participants.data_plane.log_lines import LineEncoder
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.data_plane.packed import (
    GENERATED,
    PROMPT,
    PackedRow,
    SharedPrefix,
    put_capture,
)
from quiesce.participants.data_plane.plane import CaptureSink
from quiesce.participants.data_plane.tokens import TOKEN_BYTES, TOKEN_TYPE, shared_bytes
from quiesce.participants.gym.protocol import wire, work
from quiesce.participants.gym.protocol.deltas import TrackedDict
from quiesce.participants.gym.saved.chunked_records import (
    GrowingRecords,
    Read,
    SavedIncrements,
    increment_key,
)
from quiesce.participants.gym.saved.policies import read_part, report_of
from quiesce.participants.gym.saved.token_progress import RolloutTokens
from quiesce.participants.gym.saved.token_records import TokenRecords
from quiesce.servers.hold.part import ExportCache, KeyedRecords, PartExport, trusted_json_line
from quiesce.servers.policy.model_time import CallTimer
from quiesce.servers.policy.prompt_ids import PromptParser
from quiesce.servers.policy.reply_stream import ReplyStream
from quiesce.storage.journal.deltas import GrowingList
from quiesce.util.reply import Reply, call_id, call_number

_Version = tuple[int, int, wire.Continuation]


class _PromptCache:
    """One rollout's prompt parser and latest token ids, so that only new tokens are handled."""

    def __init__(self) -> None:
        self.parser = PromptParser()
        self.image_ids = ImageIds()
        self._encoder = LineEncoder()
        self._key = ""
        self._prompt = self._generated = array(TOKEN_TYPE)

    async def store(self, sink: CaptureSink, key: str, row: PackedRow, previous: str) -> None:
        """Give a call's row to the sink. `previous` is the key of the call before it."""
        if isinstance(sink, LogSink):
            await sink.put_turn(key, row, self._encoder)
            if sink.queue is None:
                return
            sink = sink.queue
        await put_capture(sink, key, row, self.shared_with(previous, row))
        self._key = key
        self._prompt = row[PROMPT]
        self._generated = row[GENERATED]

    def shared_with(self, key: str, row: PackedRow) -> SharedPrefix | None:
        """Return how many leading prompt tokens `row` shares with the earlier row named `key`.

        Only the latest row is cached. For any other, as after a restore or a fork, the result has
        length 0, but still tells the store which row to compare with.
        """
        if key != self._key:
            return SharedPrefix(key, 0) if key else None
        prompt, known = row[PROMPT].tobytes(), memoryview(self._prompt).cast("B")
        size = shared_bytes(known, prompt)
        if size == len(known):
            size += shared_bytes(self._generated.tobytes(), prompt, size)
        length = size // TOKEN_BYTES
        return SharedPrefix(key, length) if length else None


@define(eq=False)
class LedgerCall:
    """One model call.

    Attributes:
        digest: The digest of the request.
        row: The key of its token-capture row.
        waiting_for: What the call, and so a drain, is waiting for: "upstream", for a live stream
            "reader", and then "row". It is empty once the call is recorded.
        task: Produces the reply. It is None once the caller is known to have the reply.
        stream: The reply as it is streamed. Its `head` stays None if the reply is not streamed.
        image_ids: The images in its prompt, once the call is recorded.
        last_version: If a pause has aborted generations, the version of the weights before it.
    """

    digest: str
    row: str
    waiting_for: str = "upstream"
    task: asyncio.Task[Reply] | None = None
    stream: ReplyStream = field(factory=ReplyStream)
    image_ids: frozenset[str] = frozenset()
    last_version: int | None = None
    timer: CallTimer | None = None

    def work_report(self) -> str:
        """Return how long the model has worked on the call, if this process has served it."""
        return work.encode(0.0, 0.0) if self.timer is None else self.timer.report()


@define(eq=False)
class CallLedger:
    """The model calls that a rollout has made since it last started from its prompt.

    Attributes:
        recent: The calls that are in flight, or whose replies may be requested again.
        lines: Its records in the snapshot that it was restored from, by file.
        tokens: What token mode needs to continue its calls.
        replica: The position of the model server that has its prefix cache.
        omitted_images: The images that its rows leave to the journal, in case that is lost.
        with_rest: The calls whose streams have a rest that their caller has yet to ask for. A call
            that fails meanwhile leaves `calls`.
        lost_streams: By call, how many of its live streams have lost their connections.
    """

    run: wire.RunId
    lineage: int
    calls: dict[int, LedgerCall] = field(factory=dict)
    recent: dict[int, LedgerCall] = field(factory=dict)
    lines: dict[str, SavedIncrements[Any]] = field(factory=dict, kw_only=True, repr=False)
    recorded: int = 0  # counts changes; together with `number`, it versions what is saved
    number: int = field(factory=itertools.count().__next__)
    prompts: _PromptCache = field(factory=_PromptCache)  # only in memory
    tokens: RolloutTokens = field(factory=RolloutTokens, repr=False)
    replica: int = 0
    omitted_images: dict[str, Any] = field(factory=dict, repr=False)  # only in memory
    with_rest: tuple[LedgerCall, ...] = field(default=(), repr=False)
    lost_streams: Counter[int] = field(factory=Counter, repr=False)

    def begin(self, number: int, call: LedgerCall) -> None:
        """Add a call, replacing any call of a lost run that had the same number."""
        if (older := self.calls.get(number)) is not None:
            self.recorded += 1
            self.tokens.interrupted.add(number)
            if older.task is not None:
                older.task.cancel()
        self.calls[number] = self.recent[number] = call

    def add_finished(self, number: int, row: str) -> None:
        """Add a finished call that another process has captured (L10)."""
        self.calls[number] = LedgerCall("", row, waiting_for="")
        self.recorded += 1

    def record(self, call: LedgerCall) -> None:
        """Mark a call as finished, once its tokens are stored."""
        call.waiting_for = ""
        self.recorded += 1

    def drop(self, call: LedgerCall) -> None:
        """Remove a call whose tokens were not stored, so that a retry goes to the model again."""
        for number in [number for number, other in self.recent.items() if other is call]:
            del self.calls[number], self.recent[number]

    def take_with_rest(self, row: str) -> LedgerCall | None:
        """Return the call with this row, whose caller asks for the rest of its stream."""
        calls = (*self.with_rest, *self.calls.values())
        self.with_rest = tuple(call for call in self.with_rest if call.row != row)
        return next((call for call in calls if call.row == row and call.stream.has_rest), None)

    def abandon(self, number: int) -> None:
        """Cancel this call if it is still being generated."""
        call = self.calls.get(number)
        if (
            call is not None
            and call.waiting_for in ("upstream", "reader")
            and call.task is not None
        ):
            call.task.cancel()
            self.drop(call)
        self.tokens.progress.pop(number, None)

    def forget_replies(self, after: int) -> None:
        """Free the replies up to call `after`, which the caller has and will not request again."""
        self.tokens.forget_up_to(after)
        for number, call in list(self.recent.items()):
            if number <= after and not call.waiting_for:
                call.task = None
                call.stream = ReplyStream()
                del self.recent[number]

    def images_up_to(self, after: int | None, row: str) -> frozenset[str]:
        """Return the ids of the images that the previous call stored, to avoid storing them again.

        `after` is that call's number, and `row` the key of its token row. The set is empty unless
        both match a call in this ledger.
        """
        call = None if after is None else self.calls.get(after)
        return call.image_ids if call is not None and call.row == row else frozenset()

    def rows(self) -> tuple[str, ...]:
        """Return the key of each call's token row, in call order."""
        return tuple(self.calls[number].row for number in sorted(self.calls))

    def close(self) -> None:
        """Cancel all calls in flight."""
        for call in self.calls.values():
            if call.task is not None:
                call.task.cancel()


_Numbered = tuple[int, LedgerCall]


class LedgerPart(ExportCache):
    """Builds what a policy server saves: each rollout's list of model calls (its ledger).

    Each ledger is saved up to the last model call that the rollout's agent server has saved.
    Reports include the server's `counts`.
    """

    def __init__(
        self,
        ledgers: TrackedDict[CallLedger],
        index: TrackedDict[wire.Continuation],
        counts: Mapping[str, int] = {},
    ) -> None:
        super().__init__(ledgers, index)
        self._ledgers, self._index, self._counts = ledgers, index, counts
        # By rollout: the version, the lineage, and the calls that are saved.
        self._selected: dict[str, tuple[_Version, int, tuple[_Numbered, ...]]] = {}
        self._rows = TrackedDict[tuple[str, ...]]()
        self._lines = GrowingRecords(self._calls_of, self._line)
        self._index_lines = GrowingRecords(self._rows_of, _index_line)
        self._tokens = TokenRecords(self._lines.versions)

    def _refresh(self, name: str) -> None:
        """Update which model calls of the rollout `name` the next snapshot saves.

        If this server lacks the last call that the agent saved, mark the rollout to start over.
        """
        ledger, line = self._ledgers.entries.get(name), self._index.entries.get(name)
        self._restarts.pop(name, None)
        if line is None or (ledger is None and line.last_committed_model_call_id is None):
            self._forget(name)  # no agent server saves it, or it has made no model call yet
        elif not self._select_calls(name, ledger, line):
            self._forget(name)
            self._restarts[name] = wire.Restart(name, wire.LINEAGE_LOST)
        elif ledger is not None:
            self._tokens.put(name, _tokens_after(ledger, self._selected[name][2]))

    def _select_calls(self, name: str, ledger: CallLedger | None, line: wire.Continuation) -> bool:
        """Choose which model calls of the rollout `name` go into the snapshot.

        They end with the last call that the agent server saved, which `line` names. Return False if
        this server has no record of that call.
        """
        if ledger is None:
            return False
        version = ledger.number, ledger.recorded, line
        if self._lines.version(name) == version:
            return True
        if (calls := _calls_up_to(ledger, line)) is None:
            return False
        self._selected[name] = version, ledger.lineage, calls
        self._rows.put(name, tuple([call.row for _, call in calls]))
        self._lines.put(name, version)
        self._index_lines.put(name, version)
        return True

    def _forget(self, name: str) -> None:
        """Remove the rollout from what is saved."""
        self._selected.pop(name, None)
        self._tokens.put(name, None)
        for tracked in (self._rows, self._lines, self._index_lines):
            tracked.drop(name)

    def share(self, file: str, restored: Mapping[str, CallLedger]) -> dict[str, Any]:
        """Let the next snapshot reuse the unchanged records of a file that was restored.

        Return each record's version, which is a marker for detecting changes, by its key.
        """
        records = self._lines if file == "ledger" else self._index_lines
        versions: dict[str, Any] = {}
        for name, ledger in restored.items():
            versions |= records.restore(name, ledger.lines.pop(file), object())
        return versions

    def _calls_of(self, name: str) -> tuple[Any, GrowingList[_Numbered]]:
        """Return a change marker and the numbered model calls to save for the rollout `name`."""
        version, _, calls = self._selected[name]
        return version, GrowingList(calls)

    def _rows_of(self, name: str) -> tuple[Any, GrowingList[str]]:
        """Return a change marker and the token row keys to save for the rollout `name`."""
        return self._selected[name][0], GrowingList(self._rows.entries[name])

    def _line(self, name: str, calls: GrowingList[_Numbered], number: int) -> bytes:
        """Encode a rollout's model calls as a line of ledger.jsonl.

        A long list is split over several lines, and `number` counts them from 0.
        """
        (_, _, line), lineage, _ = self._selected[name]
        return trusted_json_line(
            {
                "rollout_id": name,
                "attempt_index": line.attempt_index,
                "lineage": lineage,
                "calls": [
                    {"call": call_id(position), "digest": call.digest, "row": call.row}
                    for position, call in calls.items
                ],
                **increment_key(number, calls),
            }
        )

    def _ledger_line(self, key: str) -> tuple[Any, bytes]:
        return self._tokens.line(key) if key in self._tokens else self._lines.line(key)

    def export(self) -> PartExport:
        """Return each rollout's model calls and token row keys for a snapshot."""
        records = {
            "ledger": KeyedRecords(self._lines.versions, self._ledger_line),
            "rows": KeyedRecords(self._index_lines.versions, self._index_lines.line),
        }
        counts = {**report_of(self._rows.entries).counts, **self._counts}
        report = wire.Report("", counts=counts, restarts=tuple(self._restarts.values()))
        return PartExport(records, report, {"rows": self._rows}, without=self.without)


def _calls_up_to(ledger: CallLedger, line: wire.Continuation) -> tuple[_Numbered, ...] | None:
    """Return a rollout's finished model calls, up to the last one that its agent has saved.

    `line` names that call. Return None if the ledger lacks it, or it has not finished.
    """
    if line.last_committed_model_call_id is None:
        return ()
    calls, last = ledger.calls, call_number(line.last_committed_model_call_id)
    if last not in calls or calls[last].waiting_for:
        return None
    return tuple(
        [
            (position, calls[position])
            for position in sorted(calls)
            if position <= last and not calls[position].waiting_for
        ]
    )


def _tokens_after(ledger: CallLedger, saved: tuple[_Numbered, ...]) -> RolloutTokens | None:
    """Return the tokens that a rollout needs in order to continue after its `saved` calls."""
    if not (tokens := ledger.tokens):
        return None
    finished = dict(saved)
    return RolloutTokens(
        {number: item for number, item in tokens.progress.items() if number not in finished},
        {call.row: tokens.turns[call.row] for _, call in saved[-1:] if call.row in tokens.turns},
    )


def _index_line(name: str, rows: GrowingList[str], number: int) -> bytes:
    """Encode the keys of a rollout's token rows as a line of rows.jsonl.

    A long list is split over several lines, and `number` counts them from 0.
    """
    return trusted_json_line(
        {"rollout_id": name, "rows": rows.items, **increment_key(number, rows)}
    )


def read_and_check(read: Read) -> tuple[dict[str, CallLedger], wire.Report]:
    """Load a policy server's snapshot files; return each rollout's model calls and a report.

    `read(name)` yields the records of one file. Raises ValueError if they are invalid.
    """
    found, report = read_part(read, partial(LedgerCall, waiting_for=""))
    ledgers = {
        name: CallLedger(
            wire.RunId(0, saved.attempt_index),
            saved.lineage,
            saved.calls,
            lines=saved.lines,
            tokens=saved.tokens,
        )
        for name, saved in found.items()
    }
    return ledgers, report
