"""Gives the rollouts that a job has restored the results of the present agent.

If its code or its behaviour has changed, finished rollouts are rescored. Those that cannot be, and
unfinished ones that have results of the earlier code, start over with their logged replies.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from attrs import frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.jobs.errors import JobError
from quiesce.jobs.launching.servers import ServerSpec
from quiesce.jobs.playing.controllers import JobController
from quiesce.jobs.playing.finished_journals import result_digest_of
from quiesce.participants.controller.ledger import MASKED, LedgerEntry
from quiesce.participants.controller.results import end_columns
from quiesce.participants.controller.training_rows import PICKLE
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.plane import TRAIN
from quiesce.participants.gym.protocol import ends, replays, wire
from quiesce.participants.gym.protocol.placement import service_of
from quiesce.participants.histories.history import History
from quiesce.storage.journal.journal import Record
from quiesce.storage.journal.saved_calls import has_tool_results, is_user_step
from quiesce.util.logs import counted, logger

if TYPE_CHECKING:
    from quiesce.jobs.playing.rescoring import Replayer

log = logger("quiesce.job")

Rescore = bool | Literal["rerun_tools"]
OTHER_AGENT = "the agent has changed"  # the reason for which its rollouts start over
# A rescoring may wait in memory for a rollout of another group, so it gets this much extra time.
SPARE_S = 600.0
_OWN_ENDS = *ends.RESULT_ENDS, ends.AGENT_ERROR
_RESULT_COLUMNS = "reward", "result", PICKLE, "end", "error", "agent_digest"


@frozen(kw_only=True)
class Experiment:
    """What a job needs to replay and to rescore its saved rollouts.

    Attributes:
        specs: The job's servers.
        rescoring_specs: Returns servers like the job's, which refuse new turns.
        rescore: What the user has asked for, even if nothing seems to have changed.
        goes_back: Whether the user wants unfinished rollouts to keep the calls that agree.
    """

    folder: Path
    specs: Sequence[ServerSpec]
    rescoring_specs: Callable[[], Sequence[ServerSpec]]
    has_sandbox: bool
    is_program: bool
    concurrency: int
    rescore: Rescore = False
    goes_back: bool = False

    async def adopt(self, rl: JobController) -> bool:
        """Bring the restored rollouts up to date. Call it before any is sent, claimed or logged.

        Returns:
            Whether a result has changed, or may, so that repeated steps lead to other weights.
        """
        groups = _begun_groups(rl)
        if not groups:
            return False
        change = "The code of the agent or of a tool has changed" if rl.has_other_code else ""
        if not change and (difference := await self.difference_in(rl, _histories(rl, groups))):
            change = f"The agent has changed: {difference}"
        if not (change or self.rescore):
            return False
        update = _Update(self, rl, has_changed=bool(change))
        await update.apply(groups)
        if (counts := update.counts).total():
            log.warning(
                "%s. Rescored %s, of which %s have another reward. Starting %s over%s.",
                change or "`rescore` is set",
                counted(counts["rescored"], "saved rollout"),
                f"{counts['changed']:,}",
                f"{counts['started over']:,}",
                "" if self.has_sandbox else ", with any logged replies for equal requests",
            )
        return bool(counts["changed"] or counts["started over"])

    async def difference_in(
        self, rl: JobController, groups: AsyncIterator[Sequence[History]]
    ) -> str:
        """Describe a finished rollout that ends otherwise in a replay, or return ""."""
        if self.is_program:
            return ""
        from quiesce.jobs.checks.behaviour import find_difference

        read_oldest = rl.finished_journals.oldest if rl.finished_journals else None
        return await find_difference(
            self.folder, self.rescoring_specs, groups, read_oldest, self.concurrency
        )

    def reruns_tools(self, journal: Record, *, has_changed: bool) -> bool:
        """Return whether a journal's results of tools and steps are outdated."""
        if self.rescore == "rerun_tools":
            return has_tool_results(journal)
        hosted = {service_of(it.name) for it in self.specs if it.hosts_tool}
        entries = (entry for entry in journal.entries if not entry.unused)
        return has_changed and any(is_user_step(it) or it.server in hosted for it in entries)

    async def rescore_each[T](
        self, rl: JobController, items: Sequence[T], work: Callable[[Replayer, T], Awaitable[None]]
    ) -> None:
        """Do this work for each item, on servers that refuse new turns."""
        if not items:
            return
        from quiesce.jobs.launching.scratch import scratch_servers
        from quiesce.jobs.playing.rescoring import Replayer

        remaining = iter(items)

        async def work_on_remaining(replayer: Replayer) -> None:
            for item in remaining:
                await work(replayer, item)

        specs = self.rescoring_specs()
        scratch = scratch_servers(self.folder, specs, MemoryDataPlane(), rescores=True)
        async with contextlib.AsyncExitStack() as stack:
            try:
                servers = await stack.enter_async_context(scratch)
            except (JobError, Refused) as error:  # A cluster's head may lack a library.
                log.warning("Could not start the servers for a rescoring. %s", error)
                return
            workers = await stack.enter_async_context(asyncio.TaskGroup())
            replayer = Replayer(
                servers.gym,
                rl.settings.trained,
                has_sandbox=self.has_sandbox,
                is_program=self.is_program,
            )
            for _ in items[: max(self.concurrency, rl.group_size)]:
                workers.create_task(work_on_remaining(replayer))

    async def rescored(
        self, replayer: Replayer, old: History, *, has_changed: bool
    ) -> wire.RunReply:
        """Return how a finished rollout ends with the present agent. Raises NotRescored."""
        from quiesce.jobs.playing.rescoring import SERVER_FAILED, NotRescored
        from quiesce.replay.catch_up import logged_s

        reruns_tools = self.reruns_tools(old.journal, has_changed=has_changed)
        task = dict(old.task or {})
        try:
            async with asyncio.timeout(SPARE_S + 2 * logged_s(old.journal)):
                reply, _ = await replayer.replay(
                    old, task, count(old.run + 1), reruns_tools=reruns_tools
                )
        except TimeoutError:
            raise NotRescored(SERVER_FAILED, "It does not end.") from None
        return reply


def _begun_groups(rl: JobController) -> list[list[LedgerEntry]]:
    groups = defaultdict[str, list[LedgerEntry]](list)
    for entry in rl.ledger.entries():
        if not (entry.is_closed or entry.reason == MASKED):
            groups[entry.group].append(entry)
    return [group for group in groups.values() if not all(it.starts_fresh for it in group)]


async def _histories(
    rl: JobController, groups: Sequence[Sequence[LedgerEntry]]
) -> AsyncIterator[list[History]]:
    """Yield the members whose code has come to an end. That of the others must not run again."""
    for group in groups:
        keys = [entry.row_key for entry in group if entry.needs_row]
        rows = await rl.text_columns(TRAIN, keys, "rollout", "end")
        stopped = {row["rollout"] for row in rows if row.get("end", "result") not in _OWN_ENDS}
        ended = [it for it in group if rl.has_result(it) and it.rollout_id not in stopped]
        histories = [await rl.history_of(entry, "journal") for entry in ended]
        yield [it for it in histories if it and (it.error is None or it.rollout_id in keys)]


class _Update:
    """One pass over the restored rollouts.

    Attributes:
        counts: How many rollouts were "rescored", of those "changed", and "started over".
    """

    def __init__(self, experiment: Experiment, rl: JobController, *, has_changed: bool) -> None:
        self.counts = Counter[str]()
        self._experiment = experiment
        self._rl = rl
        self._has_changed = has_changed
        self._rescored: dict[str, bool] = {}  # by rollout, whether its reward has changed

    async def apply(self, groups: Sequence[list[LedgerEntry]]) -> None:
        has_sandbox = self._experiment.has_sandbox
        finished: list[LedgerEntry] = []
        outdated: list[LedgerEntry] = []
        for group in groups:
            ended = [entry for entry in group if entry.needs_row]
            # Its members may wait for each other, so only a complete group can be rescored.
            can_rescore = self._rl.archive is not None and (has_sandbox or ended == group)
            (finished if can_rescore else outdated).extend(ended)
            outdated += [entry for entry in group if await self._cannot_continue(entry)]
        await self._experiment.rescore_each(self._rl, finished, self._rescore)
        outdated += [entry for entry in finished if entry.rollout_id not in self._rescored]
        started_over = await self._rl.start_restored_over(
            outdated, OTHER_AGENT, with_groups=not has_sandbox
        )
        changes = [self._rescored[name] for name in self._rescored.keys() - started_over]
        self.counts["rescored"] = len(changes)
        self.counts["changed"] = sum(changes)
        self.counts["started over"] = len(started_over)

    async def _cannot_continue(self, entry: LedgerEntry) -> bool:
        """Return whether an unfinished rollout has results that the earlier agent has computed."""
        if entry.starts_fresh or not entry.unfinished:
            return False
        if self._rl.has_result(entry):
            return True
        if self._experiment.goes_back and self._experiment.rescore != "rerun_tools":
            return False
        history = await self._rl.history_of(entry, "journal")
        return history is not None and self._reruns_tools(history)

    def _reruns_tools(self, history: History) -> bool:
        return self._experiment.reruns_tools(history.journal, has_changed=self._has_changed)

    async def _rescore(self, replayer: Replayer, entry: LedgerEntry) -> None:
        from quiesce.jobs.playing.rescoring import NotRescored, rescored_history

        rl = self._rl
        if (old := await rl.history_of(entry)) is None or rl.archive is None:
            return
        try:
            reply = await self._experiment.rescored(replayer, old, has_changed=self._has_changed)
            row = {**rl.result_row(reply), **end_columns(reply, entry)}
        except (NotRescored, ValueError):
            return
        if (failure := wire.error_in(reply)) and failure.kind not in rl.settings.policy.reported:
            return
        new = rescored_history(old, reply)
        digest = result_digest_of(new)
        # Even with the same result, the next start must not get the old calls and their results.
        differs = digest != result_digest_of(old) or _calls(new) != _calls(old)
        is_new = differs or self._reruns_tools(old)
        if is_new:
            await rl.archive.keep(new, rl.incarnation)
        columns = {name: row[name] for name in _RESULT_COLUMNS if name in row}
        async with rl.mutation("finish"):  # Otherwise the next save would find nothing new.
            rl.rescored.add(entry, json.dumps(columns), ((new if is_new else old).run, digest))
        before = replays.outcome_of(old.result, old.error)
        self._rescored[entry.rollout_id] = replays.outcome_of(new.result, new.error) != before


def _calls(history: History) -> list[str]:
    return [entry.digest for entry in history.journal.entries]
