"""`quiesce run --rescore`: computes a run's results again, without calling the model.

Each rollout is replayed with the current code up to the model's last reply. Whatever follows that,
which is the grader, runs live. A rollout that would need another reply is tried again in new
processes, because the agent may cache a call in each, and otherwise keeps its result.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import tempfile
from collections import Counter, defaultdict, deque
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Container,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from functools import partial
from itertools import batched, chain, count, islice
from typing import IO, Any

import httpx
import msgspec
from attrs import evolve, frozen
from msgspec.structs import replace
from tqdm import tqdm

from quiesce.jobs.errors import JobError
from quiesce.jobs.launching.scratch import scratch_servers
from quiesce.jobs.launching.servers import ServerSpec
from quiesce.jobs.playing.controllers import with_generation
from quiesce.jobs.playing.rescoring import (
    NO_RECORDING,
    OTHER_REQUESTS,
    OTHER_TOOL_RESULTS,
    NotRescored,
    Replayer,
    rescored_history,
)
from quiesce.jobs.reporting.scores import DAMAGED
from quiesce.monitoring.restarts import read_restarts
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.ends import BAD_RESULT, end_with
from quiesce.participants.gym.protocol.replays import new_call_in
from quiesce.participants.histories import archive
from quiesce.participants.histories.history import NO_JOURNAL, History
from quiesce.participants.histories.rescoring import (
    models_called,
)
from quiesce.query.bucket_archive import BucketArchive
from quiesce.query.search import FoundRun, Search
from quiesce.replay.other_hosts import is_model_route
from quiesce.run.agent_errors import AgentErrors, without_secrets
from quiesce.run.cached_calls import CachedCalls
from quiesce.run.collector import result_text, reward_of, task_text
from quiesce.run.results_file import (
    RESULTS_FILE,
    RETRIED_FILE,
    IndexSet,
    ResultsFile,
    count_lost_lines,
    encoded,
    read_tasks,
    warn_of_damage,
)
from quiesce.run.rollout_result import RolloutResult
from quiesce.run.selection import line_of, names_of
from quiesce.run.settings import MODEL, TOOL, BatchSettings
from quiesce.run.summary import SUMMARY_FILE, BatchSummary
from quiesce.run.task_files import TaskFile
from quiesce.run.task_log import accept_changes
from quiesce.sandboxes.terminal.harbor_tasks import FOLDER_FIELD
from quiesce.storage.disk.line_file import LineFile
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.journal.journal import Entry
from quiesce.storage.journal.values import EncodedTask
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger

log = logger("quiesce.run")

# The replies were made with the run's own values of these settings, whatever a rescoring is given.
GENERATION_SETTINGS = ("models", "model_name", "sampling", "token_ids")
TASKS_AHEAD = 8  # for each slot, because results are written in their old order
TRIAL_ROLLOUTS = 8  # show whether a new process helps, before all are replayed in it
MAX_FUTILE_PROCESSES = 16  # in a row
# Why rollouts keep their results, besides the reasons of a replay, and what to do about it.
NO_LINE = "their lines were damaged"
NO_TASK = "their tasks are no longer in the file"
OTHER_TASK = "other tasks are now at their places in the file"
DOUBTFUL_FAILURE = "they now fail, but perhaps only because another rollout was stopped"
ADVICE = {
    NO_RECORDING: "If they were moved, pass --archive-url",
    NO_LINE: "Run without --rescore to start them over",
    OTHER_TASK: "Restore the tasks and their order",
    OTHER_REQUESTS: (
        "If it is a judge's, name the model under test with --trained-model. If they failed "
        "halfway, use --retry-failed"
    ),
    OTHER_TOOL_RESULTS: "Try --rerun-tools",
}


@frozen
class _Kept:
    """Why a rollout has kept its result.

    Attributes:
        new_call: The digest of the model call that was refused, or "".
    """

    reason: str
    detail: str
    new_call: str
    has_score: bool


class Rescoring:
    """One `quiesce run --rescore`. Until its end, it changes no result.

    Args:
        reruns_tools: Whether tools and steps are executed again, and not only those that follow the
            model's last reply.

    Attributes:
        summary: The statistics of the new results. All are rescored, but only its chosen count.
        left: How many rollouts have kept their results, for each reason.
    """

    def __init__(
        self,
        tasks: TaskFile,
        folder: str,
        settings: BatchSettings,
        *,
        concurrency: int,
        workers: int,
        pass_reward: float,
        reruns_tools: bool,
        archive_url: str | None,
    ) -> None:
        self._store = FolderStore(folder)
        self._folder = self._store.root
        earlier = BatchSettings.read(self._folder)
        if earlier is None or not (self._folder / RESULTS_FILE).exists():
            raise ValueError(
                f"{folder} has no results to rescore. Give the --out of an earlier run."
            )
        if settings.command and not earlier.forkable:
            raise ValueError(
                f"Cannot rescore {folder}, because the files that its --command left are gone. "
                "Only a run with `--forkable sandbox` retains them."
            )
        self._tasks = tasks
        self._settings = evolve(
            settings, samples=earlier.samples, forkable=earlier.forkable, pass_reward=pass_reward
        )
        self._earlier = evolve(earlier, moved=settings.moved_since(earlier))
        self._specs = self._settings.specs(workers, rescores=True)
        self._concurrency = concurrency
        self._reruns_tools = reruns_tools
        self._bucket = None if archive_url is None else BucketArchive(archive_url)
        self._code = settings.code_version(self._folder)
        self._archive = archive.RolloutArchive(self._folder / archive.FOLDER, waits=True)
        self._slots = asyncio.Semaphore(concurrency)
        self._recordings = defaultdict[str, list[FoundRun]](list)
        self._changed_tasks: dict[int, bytes] = {}
        self._counts = Counter[str]()
        self._errors = AgentErrors()
        self._backup = self._folder
        self._flaws: list[int] = []
        self.summary = BatchSummary(earlier.samples, pass_reward, settings.failed_reward)
        self.summary.skipped = tasks.skipped
        self.left = Counter[str]()
        self._kept: dict[str, _Kept] = {}
        self._replays = set[asyncio.Event]()  # Each is set when its replay has ended.
        self._has_stopped_a_replay = False  # on the current servers
        self._costs: Mapping[str, float] = defaultdict(float)

    async def run(self) -> None:
        """Replace the results and the summary, and keep the old ones beside them."""
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(self._store.close)
            try:
                await self._store.open()
            except BlockingIOError:
                raise JobError(f"A run is using {self._folder}. Stop it, or wait for it.") from None
            await to_daemon(self._code.compare)
            await to_daemon(self._find_recordings)
            await to_daemon(self._check_trained_models)
            # From here on, the archive may have answers from the new addresses.
            await to_daemon(partial(self._earlier.write, self._folder))
            results = stack.enter_context(contextlib.closing(LineFile(self._folder / RESULTS_FILE)))
            lost = await to_daemon(count_lost_lines, results)
            await to_daemon(self._cancel_retries)
            results.open()
            self._task_copies = stack.enter_context(self._scratch_file())
            self._places = await to_daemon(self._copy_tasks, results)
            self._draft = self._scratch_file()
            stack.callback(lambda: self._draft.close())  # noqa: PLW0108  Each pass replaces it.
            async with self._new_servers(self._specs):
                tasks = read_tasks(results, self.summary.samples)
                await self._write_draft(rows for _, rows in tasks)
            if self._settings.command is None:  # A program has a process of its own.
                await self._retry_in_new_processes()
            await self._confirm_failures()
            await to_daemon(self._summarize)
            self.left.update(kept.reason for kept in self._kept.values())
            # A task that has lost all its lines has no row that could count them.
            self.left |= Counter({NO_LINE: lost})
            self._publish(results, self._draft)

    def lines(self) -> Iterator[str]:
        """Yield the lines that are printed at the end."""
        for line in self.summary.lines(self._costs):
            yield without_secrets(line, [self._settings.api_key()])
        yield from self._errors.lines()
        rescored, changed = self._counts["rescored"], self._counts["changed"]
        yield f"rescored     {rescored:,} rollouts, of which {changed:,} have another reward"
        if reused := self._counts["reused"]:
            yield (
                f"reused       {reused:,} of them got recorded results of tools or steps; if your "
                "fix is in one of those, add --rerun-tools"
            )
        for reason, rollouts in self.left.items():
            advice = f". {ADVICE[reason]}" if reason in ADVICE else ""
            yield f"NOT RESCORED {rollouts:,} rollouts, because {reason}{advice}"
            for name, kept in self._kept.items():
                if kept.reason == reason:
                    yield f"             The first is {name}. {kept.detail}".rstrip()
                    break
        yield f"results      {self._folder / RESULTS_FILE}"
        yield f"old results  {self._backup}"

    def _scratch_file(self) -> IO[bytes]:
        return tempfile.TemporaryFile(dir=self._folder)

    def _copy_tasks(self, results: LineFile) -> dict[int, tuple[int, int]]:
        """Copy the finished tasks as they are now, and return the offset and size of each."""
        finished = IndexSet()
        for _ in read_tasks(results, self.summary.samples, finished, self._flaws.append):
            pass
        places = {}
        for index, task in zip(range(finished.end), self._tasks, strict=False):
            if index in finished:
                places[index] = self._task_copies.tell(), self._task_copies.write(line_of(task))
        self._task_copies.flush()
        os.fsync(self._task_copies.fileno())
        return places

    def _find_recordings(self) -> None:
        warn = partial(log.warning, "%s")
        self._search = Search(self._folder, None, None, warn, forkable=True, bucket=self._bucket)
        for run in self._search.runs(every=True):
            if run.archived is not None:
                self._recordings[run.head.rollout_id].append(run)

    def _check_trained_models(self) -> None:
        """Raise ValueError if the model under test would pass for a judge, and so be called."""
        trained = self._settings.trained()
        if not trained.names:
            return
        called = set[str]()
        for found in filter(None, map(self._search.load, chain(*self._recordings.values()))):
            called |= models_called(found.history)
            if any(map(trained.includes, called)):
                return
        if called:
            raise ValueError(
                f"No recorded rollout has called {sorted(trained.names)}. Give --trained-model the "
                f"agent's own name for the model under test, which is one of {sorted(called)}."
            )

    def _cancel_retries(self) -> None:
        """Bring back what --retry-failed has set aside, so that its good samples are rescored."""
        if (self._folder / RETRIED_FILE).exists():
            summary = BatchSummary(self.summary.samples)
            with contextlib.closing(ResultsFile(self._folder, summary)) as results:
                results.cancel_retries()

    @contextlib.asynccontextmanager
    async def _new_servers(self, specs: Sequence[ServerSpec]) -> AsyncIterator[None]:
        scratch = scratch_servers(self._folder, specs, MemoryDataPlane(), rescores=True)
        async with scratch as servers:
            self._has_stopped_a_replay = False
            self._replayer = Replayer(
                servers.gym,
                self._settings.trained(),
                has_sandbox=self._settings.has_sandbox,
                is_program=self._settings.command is not None,
                is_outdated=self._is_of_moved_judge,
            )
            yield

    async def _write_draft(
        self, tasks: Iterable[list[RolloutResult]], only: Container[str] | None = None
    ) -> None:
        """Rescore these results, or `only` some, and make them the draft."""
        with contextlib.ExitStack() as on_failure:
            new = on_failure.enter_context(self._scratch_file())
            async with contextlib.aclosing(self._rescored_tasks(tasks, only)) as rescored:
                is_hidden = None if only is None else True
                with tqdm(total=len(self._places), unit="task", disable=is_hidden) as bar:
                    async for rows in rescored:
                        new.write(encoded(rows))
                        bar.update()
            new.flush()
            os.fsync(new.fileno())  # NFS reports only now that it has dropped some of it.
            on_failure.pop_all()
        self._draft.close()
        self._draft = new

    def _drafted(self) -> Iterator[list[RolloutResult]]:
        self._draft.seek(0)
        rows = (msgspec.json.decode(line, type=RolloutResult) for line in self._draft)
        return map(list, batched(rows, self.summary.samples))

    def _summarize(self) -> None:
        for rows in self._drafted():
            self.summary.add(rows)

    def _unmatched(self) -> dict[str, str]:
        """Return the rollouts that a new process may help, each with its refused call or ""."""
        reasons = OTHER_REQUESTS, DOUBTFUL_FAILURE
        return {name: it.new_call for name, it in self._kept.items() if it.reason in reasons}

    async def _retry_in_new_processes(self) -> None:
        """Rescore the rollouts that have met another cache of model calls than in their run."""
        calls = CachedCalls()
        futile = 0
        has_progress = True
        await to_daemon(calls.search, self._unmatched().values(), self._histories())
        while (before := self._unmatched()) and (has_progress or calls.has_untried):
            senders = calls.choose_senders(preferred=before)
            first = senders & before.keys() if senders else set(islice(before, TRIAL_ROLLOUTS))
            async with self._new_servers(self._settings.specs(1, rescores=True)):
                await asyncio.gather(*map(self._fill_cache, senders - first))
                await self._retry(first)
                if senders or len(self._unmatched()) < len(before):
                    await self._retry(before.keys() - first)
            after = self._unmatched()
            calls.forget_uncached(after.values())
            has_progress = len(after) < len(before)
            futile = 0 if has_progress else futile + 1
            if futile == MAX_FUTILE_PROCESSES:
                break
            if not (has_progress or calls.has_untried):
                await to_daemon(calls.search, after.values(), self._histories())

    async def _confirm_failures(self) -> None:
        """Rescore the rollouts whose failure is in doubt, apart from those that get stopped."""
        if doubtful := {name for name, it in self._kept.items() if it.reason == DOUBTFUL_FAILURE}:
            async with self._new_servers(self._specs):
                await self._retry(doubtful)

    async def _retry(self, rollout_ids: set[str]) -> None:
        if rollout_ids:
            await self._write_draft(self._drafted(), rollout_ids)

    def _histories(self) -> Iterator[History]:
        return filter(None, map(self._newest_history, list(self._recordings)))

    def _newest_history(self, rollout_id: str) -> History | None:
        found = self._search.load(self._recordings[rollout_id][-1])
        return found.history if found else None

    async def _fill_cache(self, rollout_id: str) -> None:
        """Replay a rollout only for what it leaves in the process."""
        async with self._slots:
            if old := await to_daemon(self._newest_history, rollout_id):
                task = dict(old.task or {})
                with contextlib.suppress(NotRescored), self._replaying():
                    await self._replayer.replay(old, task, count(old.run + 1), reruns_tools=False)

    async def _rescored_tasks(
        self, tasks: Iterable[list[RolloutResult]], only: Container[str] | None
    ) -> AsyncGenerator[list[RolloutResult], None]:
        pending = deque[asyncio.Task[list[RolloutResult]]]()
        try:
            for rows in tasks:
                pending.append(asyncio.create_task(self._rescore_task(rows, only)))
                if len(pending) >= TASKS_AHEAD * self._concurrency:
                    yield await pending.popleft()
            while pending:
                yield await pending.popleft()
        finally:
            for task in pending:
                task.cancel()
            await asyncio.gather(*pending, return_exceptions=True)

    async def _rescore_task(
        self, rows: list[RolloutResult], only: Container[str] | None
    ) -> list[RolloutResult]:
        wanted = [row for row in rows if only is None or row.id in only]
        if not wanted:
            return rows
        index = rows[0].task_index
        if index not in self._places:
            return [self._keep(row, NotRescored(NO_TASK)) for row in rows]
        offset, size_bytes = self._places[index]
        line = os.pread(self._task_copies.fileno(), size_bytes, offset)
        task = EncodedTask(json.loads(line))
        old_names = set(names_of(json.loads(rows[0].task)))
        if old_names and (names := names_of(task)) and old_names.isdisjoint(names):
            why = NotRescored(OTHER_TASK, f"It was {min(old_names)!r}, and is now {min(names)!r}.")
            return [self._keep(row, why) for row in rows]
        done = await asyncio.gather(*(self._rescore_or_keep(row, task) for row in wanted))
        by_sample = {row.sample: row for row in done}
        new = [by_sample.get(row.sample, row) for row in rows]
        text = task_text(task)
        # A failed rollout may keep the old task, because --retry-failed has to accept the new one.
        is_current = all(row.task == text or row.failed for row in new)
        if is_current and any(row.task != text for row in rows):
            self._changed_tasks[index] = line
        return new

    async def _rescore_or_keep(self, row: RolloutResult, task: dict[str, Any]) -> RolloutResult:
        async with self._slots:
            try:
                new = await self._rescore(row, task)
            except NotRescored as why:
                return self._keep(row, why)
        self._kept.pop(row.id, None)
        self._counts.update(rescored=1, changed=new.reward != row.reward)
        return new

    def _keep(self, row: RolloutResult, why: NotRescored) -> RolloutResult:
        call = new_call_in(why.detail)
        self._kept[row.id] = _Kept(why.reason, why.detail[:300], call, has_score=not row.failed)
        return row

    async def _rescore(self, row: RolloutResult, task: dict[str, Any]) -> RolloutResult:
        if row.end == DAMAGED:
            raise NotRescored(NO_LINE)
        old = await to_daemon(self._recording_of, row)
        newest = self._recordings[row.id][-1].head
        played = with_generation(task, row.sample)
        if FOLDER_FIELD in task and (digest := (old.task or {}).get("digest")):
            # The first command carries the task, so corrected tests would make it another call.
            played["digest"] = digest
        numbers = count(1 + max(old.run, newest.run))
        with self._replaying():
            reply, reuses_tools = await self._replayer.replay(
                old, played, numbers, reruns_tools=self._reruns_tools
            )
        if wire.error_in(reply) and not row.failed:
            # It may have awaited a task that it shares with a replay whose stop is not known yet.
            for ended in list(self._replays):
                await ended.wait()
            if self._has_stopped_a_replay:
                raise NotRescored(DOUBTFUL_FAILURE, reply.error or "")
        self._counts.update(reused=reuses_tools)
        try:
            reward = reward_of(reply)
        except ValueError as error:
            reward = None
            reply = evolve(reply, result=None, error=str(error), error_kind=BAD_RESULT)
        new = rescored_history(old, reply)
        has_changed = (new.result, new.error, new.turns) != (old.result, old.error, old.turns)
        # Even with the same reward, the next rescoring must not get the old results of tools.
        if self._reruns_tools or has_changed:
            await self._archive.keep(new, newest.incarnation)
        self._errors.add(reply)
        failure = wire.error_in(reply)
        return replace(
            row,
            status="failed" if failure else "ok",
            reward=reward,
            end=failure.kind if failure else end_with(reply.result),
            error=failure.message.encode(errors="replace").decode() if failure else "",
            turns=new.turns,
            agent_digest=self._code.digest,
            task=task_text(task),
            result=result_text(reply.result),
        )

    @contextlib.contextmanager
    def _replaying(self) -> Iterator[None]:
        ended = asyncio.Event()
        self._replays.add(ended)
        try:
            yield
        except NotRescored as why:
            self._has_stopped_a_replay |= why.reason == OTHER_REQUESTS
            raise
        finally:
            self._replays.remove(ended)
            ended.set()

    def _recording_of(self, row: RolloutResult) -> History:
        """Return the newest archived run that has this result. The rollout may have others."""
        for run in reversed(self._recordings.get(row.id, ())):
            found = self._search.load(run)
            if found is None or found.history.journal == NO_JOURNAL:
                continue
            history = found.history
            if history.turns == row.turns and result_text(history.result) == row.result:
                return history
        raise NotRescored(NO_RECORDING)

    def _is_of_moved_judge(self, entry: Entry) -> bool:
        """Return whether a model has answered this call from behind an address that has changed."""
        if entry.method != "POST" or entry.is_other_host:  # Such a call has its own address.
            return False
        if entry.call is not None:
            return MODEL in self._earlier.moved
        return TOOL in self._earlier.moved and is_model_route(httpx.URL(entry.route))

    def _publish(self, results: LineFile, draft: IO[bytes]) -> None:
        """Keep the old results and summary under the next free number, and replace them."""
        self._backup = results.back_up()
        if self._flaws:
            warn_of_damage(results, self._flaws, self._backup)
        with contextlib.suppress(OSError, ValueError, KeyError):
            old = (self._folder / SUMMARY_FILE).read_text()
            self._backup.with_name(f"summary{self._backup.suffixes[-2]}.json").write_text(old)
            self._costs = defaultdict(float, json.loads(old)["costs"])
        # This comes first, because a second rescoring finds changed tasks by the old results.
        accept_changes(self._folder, self._changed_tasks)
        draft.seek(0)
        results.replace(draft)
        self.summary.restarts = read_restarts(self._folder)
        self.summary.write_chosen(self._folder)
        self.summary.write(self._folder, self._costs)
        if not any(kept.has_score for kept in self._kept.values()):
            generation = {name: getattr(self._earlier, name) for name in GENERATION_SETTINGS}
            evolve(self._settings, **generation).write(self._folder)
        else:
            evolve(
                self._earlier,
                failed_reward=self._settings.failed_reward,
                pass_reward=self._settings.pass_reward,
            ).write(self._folder)
