"""Keeps token mode's state in a job's row log, so that a reply continues after a crash (F14.14)."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextvars import Context
from weakref import WeakKeyDictionary

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.tables import hold
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.data_plane.plane import CaptureSink
from quiesce.participants.gym.protocol import recovery, wire
from quiesce.participants.gym.protocol.deltas import TrackedDict
from quiesce.participants.gym.saved.token_lines import LoggedTokens, TokenChain, read_lines
from quiesce.servers.hold.gate import ServerGate
from quiesce.servers.policy.capture import StoreRow
from quiesce.servers.policy.ledger import CallLedger
from quiesce.storage.disk.appender import GroupCommit

WRITE_EVERY_S = 1.0
# The trainer notices a restart at its next health check, unless its event loop is blocked.
RECEIVE_TIMEOUT_S = 60.0


class TokenLog:
    """Appends the new tokens of a policy server's rollouts, and takes those of earlier processes.

    Only the trainer can read the log. It sends this server its rollouts' lines after a restore, and
    after a policy server has restarted or was lost.
    """

    def __init__(self, sink: LogSink, ledgers: TrackedDict[CallLedger], gate: ServerGate) -> None:
        self._sink = sink
        self._ledgers = ledgers
        self._gate = gate
        self._chains = WeakKeyDictionary[CallLedger, TokenChain]()
        self._changed: dict[str, None] = {}  # the rollouts that the log is behind on, in order
        self._commit = GroupCommit(self._write)
        self._writing: asyncio.Task[None] | None = None
        self._received: dict[str, LoggedTokens] = {}  # by rollout, until its next call
        self._staged: dict[str, LoggedTokens] = {}  # the same, for the restore in progress
        self._has_received_all = asyncio.Event()

    def close(self) -> None:
        if self._writing is not None:
            self._writing.cancel()

    # -- writing ---------------------------------------------------------------------------------

    def note_change(self, rollout_id: str) -> None:
        """Log the rollout's tokens in the background, in one write with all others."""
        self._changed[rollout_id] = None
        if self._writing is None or self._writing.done():
            self._writing = asyncio.create_task(self._write_periodically(), context=Context())

    def writing_before(self, store: StoreRow, rollout_id: str) -> StoreRow:
        """Return a function that logs the rollout's tokens, and then stores its reply's row.

        So a reply that has a row is not generated again, even if it has missed the journal.
        """

        async def write_and_store(sink: CaptureSink, key: str, row: PackedRow) -> None:
            self._changed[rollout_id] = None
            await self._commit([rollout_id])
            await store(sink, key, row)

        return write_and_store

    async def write_all(self) -> None:
        """Return once the log has the tokens of all rollouts."""
        await self._commit(list(self._changed))

    async def _write_periodically(self) -> None:
        while self._changed:
            await asyncio.sleep(WRITE_EVERY_S)
            await self.write_all()

    async def _write(self, rollout_ids: Sequence[str]) -> None:
        # A restore may discard these histories, and a later line would bring them back.
        await self._gate.until(lambda: self._gate.phase not in hold.RESTORING)
        chains = {}
        lines = []
        for name in filter(self._changed.__contains__, rollout_ids):
            del self._changed[name]
            if (ledger := self._ledgers.entries.get(name)) is not None:
                # If the write fails, the next line must not build on this one.
                chain = self._chains.pop(ledger, None) or TokenChain(name, ledger.lineage)
                lines.append(chain.next_line(ledger.tokens))
                chains[ledger] = chain
        if lines:
            await self._sink.append(lines)
        self._chains.update(chains)

    # -- receiving -------------------------------------------------------------------------------

    async def receive(self, message: recovery.Logged) -> wire.Report:
        """Take lines from the trainer. A message without any says that it has sent them all."""
        try:
            found = read_lines(message.lines)
        except ValueError as problem:
            raise Refused(wire.BAD_REQUEST, f"lines: {problem}") from None
        for name, logged in found.items():
            ledger = self._ledgers.entries.get(name)
            if message.ends_restore and self._gate.phase in hold.RESTORING:
                self._staged[name] = logged
            elif message.ends_restore or ledger is None or ledger.lineage != logged.lineage:
                self._received[name] = logged
            elif not self._has_received_all.is_set():  # Its calls have come before these lines.
                ledger.tokens.add_missing(logged.tokens)
        if not found:
            self._has_received_all.set()
        return self._gate.status()

    async def until_received(self) -> None:
        """Wait a limited time for the lines that this server's previous process has written."""
        try:
            await asyncio.wait_for(self._has_received_all.wait(), RECEIVE_TIMEOUT_S)
        except TimeoutError:
            self._has_received_all.set()

    def adopt(self, rollout_id: str, ledger: CallLedger) -> None:
        """Give the ledger the tokens that were received for its history, if there are any."""
        logged = self._received.pop(rollout_id, None)
        if logged is not None and logged.lineage == ledger.lineage:
            ledger.tokens = logged.tokens

    def forget(self, rollout_id: str) -> None:
        self._received.pop(rollout_id, None)

    def reset(self) -> None:
        """Forget what was received, and let calls wait until the trainer has sent it again."""
        self._received = {}
        self._has_received_all.clear()

    def activate(self) -> None:
        """End a restore, whose lines replace all that were received before it."""
        self._received = self._staged
        self._staged = {}
        self._has_received_all.set()

    def drop_staged(self) -> None:
        self._staged = {}
