"""`quiesce run --rescore`: computes a run's results again, without calling the model.

Each rollout is replayed with the current code up to the model's last reply. Whatever follows that,
which is the grader, runs live. A rollout that would need another reply keeps its result.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import tempfile
from collections import Counter, defaultdict, deque
from collections.abc import AsyncGenerator, Iterator, Mapping
from functools import partial
from itertools import chain, count
from typing import IO, Any

import httpx
from attrs import evolve
from msgspec.structs import replace
from tqdm import tqdm

from quiesce.jobs.errors import JobError
from quiesce.jobs.launching.scratch import scratch_servers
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
from quiesce.participants.histories import archive
from quiesce.participants.histories.history import NO_JOURNAL, History
from quiesce.participants.histories.rescoring import (
    models_called,
)
from quiesce.query.bucket_archive import BucketArchive
from quiesce.query.search import FoundRun, Search
from quiesce.replay.other_hosts import is_model_route
from quiesce.run.agent_errors import AgentErrors, without_secrets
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
# Why rollouts keep their results, besides the reasons of a replay, and what to do about it.
NO_LINE = "their lines were damaged"
NO_TASK = "their tasks are no longer in the file"
OTHER_TASK = "other tasks are now at their places in the file"
BESIDE_STOPPED = "they now fail, and may have shared a task with a rollout that was stopped"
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
        self._has_old_scores = False
        self._replays = set[asyncio.Event]()  # Each is set when its replay has ended.
        self._has_stopped_a_replay = False
        self._examples: dict[str, str] = {}  # a rollout for each reason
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
            servers = scratch_servers(self._folder, self._specs, MemoryDataPlane(), rescores=True)
            self._replayer = Replayer(
                (await stack.enter_async_context(servers)).gym,
                self._settings.trained(),
                has_sandbox=self._settings.has_sandbox,
                is_program=self._settings.command is not None,
                is_outdated=self._is_of_moved_judge,
            )
            draft = stack.enter_context(self._scratch_file())
            async with contextlib.aclosing(self._rescored_tasks(results)) as rescored:
                with tqdm(total=len(self._places), unit="task", disable=None) as bar:
                    async for rows in rescored:
                        draft.write(encoded(rows))
                        self.summary.add(rows)
                        bar.update()
            # A task that has lost all its lines has no row that could count them.
            self.left |= Counter({NO_LINE: lost})
            self._publish(results, draft)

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
            if reason in self._examples:
                yield f"             The first is {self._examples[reason]}"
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

    async def _rescored_tasks(self, results: LineFile) -> AsyncGenerator[list[RolloutResult], None]:
        pending = deque[asyncio.Task[list[RolloutResult]]]()
        try:
            for _, rows in read_tasks(results, self.summary.samples):
                pending.append(asyncio.create_task(self._rescore_task(rows)))
                if len(pending) >= TASKS_AHEAD * self._concurrency:
                    yield await pending.popleft()
            while pending:
                yield await pending.popleft()
        finally:
            for task in pending:
                task.cancel()
            await asyncio.gather(*pending, return_exceptions=True)

    async def _rescore_task(self, rows: list[RolloutResult]) -> list[RolloutResult]:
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
        new = await asyncio.gather(*(self._rescore_or_keep(row, task) for row in rows))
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
        self._counts.update(rescored=1, changed=new.reward != row.reward)
        return new

    def _keep(self, row: RolloutResult, why: NotRescored) -> RolloutResult:
        self.left[why.reason] += 1
        self._has_old_scores |= not row.failed
        self._examples.setdefault(why.reason, f"{row.id}. {why.detail:.300}".rstrip())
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
            for ended in list(self._replays):  # Another's stop may not be known yet.
                await ended.wait()
            if self._has_stopped_a_replay:
                raise NotRescored(BESIDE_STOPPED, reply.error or "")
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
        draft.flush()
        os.fsync(draft.fileno())  # NFS reports only now that it has dropped some of it.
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
        if not self._has_old_scores:
            generation = {name: getattr(self._earlier, name) for name in GENERATION_SETTINGS}
            evolve(self._settings, **generation).write(self._folder)
        else:
            evolve(
                self._earlier,
                failed_reward=self._settings.failed_reward,
                pass_reward=self._settings.pass_reward,
            ).write(self._folder)
