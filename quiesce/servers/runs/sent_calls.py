"""Tells a job's log how many model calls each rollout has sent, for the account of a restart.

A journal cannot, because it gets a model call only with its reply (F14.1). No call waits for this.
"""

from __future__ import annotations

import asyncio
from contextvars import Context

from quiesce.participants.data_plane.log_lines import JOURNAL, SENT, json_line
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.protocol.log_keys import SentCalls, sent_key
from quiesce.servers.runs.rollout_states import ServerRun


class SentCallLog:
    """Appends a short line when a run sends a call. Runs that send together share a write."""

    def __init__(self, sink: LogSink) -> None:
        self._sink = sink
        self._due: dict[str, SentCalls] = {}
        self._writing: asyncio.Task[None] | None = None

    def add(self, run: ServerRun) -> None:
        sent = SentCalls(run.run.incarnation, run.run.attempt_index, run.journal.model_calls)
        self._due[sent_key(run.rollout_id, run.lineage)] = sent
        if self._writing is None or self._writing.done():
            self._writing = asyncio.create_task(self._write(), context=Context())

    async def _write(self) -> None:
        while due := self._due:
            self._due = {}
            lines = [json_line(JOURNAL, key, b"{}", tag={SENT: sent}) for key, sent in due.items()]
            await self._sink.append_alone(lines)
