"""Plays the tasks of a run, and moves each finished task from the snapshots to the results."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from quiesce.batch.results_file import ResultsFile
from quiesce.batch.summary import Result
from quiesce.batch.task_log import TaskLog
from quiesce.fsm.ports.daemons import to_daemon
from quiesce.jobs.controllers import JobController
from quiesce.jobs.errors import JobError
from quiesce.jobs.results import has_reward
from quiesce.jobs.runtime import Runtime
from quiesce.participants.controller import training_rows
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.data_plane.participant import TRAIN, Row
from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.protocol.wire import RunReply, RunRequest, explained
from quiesce.participants.gym.servers.runs.outages import model_outage
from quiesce.participants.histories import kept
from quiesce.participants.histories.conversation import tokens
from quiesce.participants.histories.history import History

ALREADY_FINISHED = "already_finished"  # why a restored group is dropped
MAX_FALSE_STARTS = 8


class Collector(JobController):
    """The controller of a run. An agent's error is a result, because to play the rollout again
    until it works would flatter the agent. Only outages and crashes repeat it."""

    keeps_errors = True

    def __init__(self, runtime: Runtime, tasks: TaskLog, samples: int) -> None:
        super().__init__(
            runtime.plane, runtime.barrier, runtime.gym, tasks, group_size=samples,
            assemble=_result_row, keep_rollouts=runtime.root / kept.FOLDER,
        )  # fmt: skip
        self._tasks = tasks
        self._last_errors: dict[str, str] = {}  # of unfinished rollouts
        self._has_worked, self._false_starts = False, 0

    async def collect(self, results: ResultsFile, concurrency: int) -> None:
        """Play all tasks that have no results. Call it after the restore."""
        self._results = results
        groups = {e.prompt: e.group for e in self.ledger.entries() if not e.over}
        self._tasks.have_groups(groups)
        for index, group in groups.items():
            if index in results.finished:
                await super().drop(group, ALREADY_FINISHED)
        pump = RolloutPump(self, concurrency=concurrency, max_open_groups=2 * concurrency)
        async with asyncio.TaskGroup() as tasks:
            pumping = tasks.create_task(pump.run())
            pumping.add_done_callback(lambda _: self.bell.ring())
            while self.replay.buffered or not pumping.done():
                if self.replay.buffered:
                    await self._write_finished()
                else:
                    await self.bell.heard().wait()
        await self.tend()

    async def keep(self, request: RunRequest, reply: RunReply) -> None:
        """The pump calls this with every reply."""
        await super().keep(request, reply)
        if reply.is_outage:
            self._last_errors[reply.rollout_id] = str(reply.error)
        self._check_set_up(reply)

    async def drop(self, group: str, reason: str, *, put_back: bool = False) -> None:
        """A task that is given up has failed, apart from its rollouts that have finished."""
        members = [entry for entry in self.ledger.group(group) if not entry.over]
        sealed = await self.plane.get_rows(TRAIN, [e.row_key for e in members if e.held])
        if members:
            rows = []
            for entry in members:
                why = self._last_errors.get(entry.rollout_id) or explained(entry.reason or reason)
                rows.append(sealed.get(entry.rollout_id, {"error": f"Given up: {why}"}))
            self._write(group, rows)
        await super().drop(group, reason, put_back=put_back)

    def _check_set_up(self, reply: RunReply) -> None:
        """Raise JobError if a wrong URL, key or model name would fail one task after another."""
        journal = None if reply.error is None else History.of_reply(reply).journal
        problem = reply.error if reply.is_outage else journal and model_outage(journal)
        if not journal or not problem or reply.turns:
            self._has_worked, self._false_starts = True, 0
            return
        if reply.is_outage and self._has_worked:
            return  # it is waited out
        self._false_starts += 1
        answers = (entry.outcome for entry in reversed(journal.entries) if entry.call)
        last = next((answer for answer in answers if isinstance(answer, Reply)), None)
        if self._false_starts >= MAX_FALSE_STARTS or (last and last.status == 401):
            said = f" It answered: {last.body.decode(errors='replace'):.300}" if last else ""
            raise JobError(f"No rollout can start, because {problem}.{said}")

    def _group_name(self, number: int, prompt: int) -> str:  # noqa: ARG002
        return f"p{prompt}"

    async def _write_finished(self) -> None:
        step, groups = self.step + 1, self.replay.buffered
        await self.claim(step, groups)
        rows = await self.rows(step)
        for group in groups:
            self._write(group, [rows[entry.rollout_id] for entry in self.ledger.group(group)])
        await to_daemon(self._results.sync)
        await self.commit(step, partial(asyncio.sleep, 0))

    def _write(self, group: str, rows: Sequence[Row]) -> None:
        members = self.ledger.group(group)
        index = members[0].prompt
        if index in self._results.finished:
            return
        task = json.dumps(self._tasks.task(index))
        self._results.add(
            [
                Result(
                    id=entry.rollout_id, task_index=index, sample=entry.generation, task=task,
                    status="failed" if row["error"] else "ok",
                    **{name: row[name] for name in _COLUMNS if name in row},
                )
                for entry, row in zip(members, rows, strict=True)
            ]
        )  # fmt: skip
        self._tasks.finish(index)
        for entry in members:
            self._last_errors.pop(entry.rollout_id, None)


_COLUMNS = ("reward", "error", "turns", "prompt_tokens", "generated_tokens", "result")


def _result_row(_: Sequence[Row], reply: RunReply) -> dict[str, Any]:
    counts: Mapping[str, Any] = tokens(History.of_reply(reply))
    row = {
        "error": reply.error or "",
        "turns": reply.turns,
        "prompt_tokens": counts["prompt"] or 0,
        "generated_tokens": counts["generated"] or 0,
        "result": json.dumps(reply.result),
    }
    if reply.error is None and has_reward(reply.result):
        try:
            row["reward"] = training_rows.reward(reply)
        except ValueError:
            row["error"] = f"The reward is not a number: {reply.result['reward']!r:.80}"
    return row | {"error": str(row["error"]).encode(errors="replace").decode()}
