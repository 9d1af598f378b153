"""One invocation of `quiesce run`, from checking its folder to writing its summary.

Meanwhile it counts the tasks of the file in the background, and shows its progress.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from pathlib import Path

from attrs import evolve

from quiesce.engine.engine import Engine
from quiesce.fsm.ports.outcome import DAMAGED, Restored, Saved, SnapshotRejected
from quiesce.jobs.checks.replica_check import check_replicas
from quiesce.jobs.cluster.settings import RayCluster
from quiesce.jobs.errors import JobError
from quiesce.jobs.lifecycle.archiving import Archive, ArchiveRetention
from quiesce.jobs.lifecycle.engine import JobEngine
from quiesce.jobs.lifecycle.runtime import Runtime, config_of, default_notices
from quiesce.jobs.playing.controllers import JobController
from quiesce.jobs.playing.experiment import Experiment
from quiesce.jobs.reporting.notices import describe_slow
from quiesce.monitoring.restarts import read_restarts
from quiesce.participants.gym.protocol import forecast
from quiesce.run import results_file
from quiesce.run.agent_errors import AgentErrors, without_secrets
from quiesce.run.collector import ResultCollector
from quiesce.run.console import Console, open_console
from quiesce.run.progress import StatusLine
from quiesce.run.results_file import ResultsFile
from quiesce.run.same_experiment import check_results, check_settings
from quiesce.run.saved_files import FOLDER_ID_FILE, SavedFiles
from quiesce.run.selection import ChosenTasks, TaskSelection, line_of
from quiesce.run.settings import BatchSettings
from quiesce.run.summary import BatchSummary
from quiesce.run.task_files import TaskFile
from quiesce.run.task_files.overview import TaskOverview
from quiesce.run.task_log import TaskLog
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.upgrade.tasks import MisreadTasks
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import counted, logger

log = logger("quiesce.run")


DIGEST_FILE = "tasks.digest"
CHECKS_FOLDER = "task_checks"  # the findings of --check-tasks

SCAN_FIRST_S = 2.0  # a small file is checked completely before anything starts
LONG_READ_BYTES = 20 * 10**6  # reading this many bytes of results delays a restart by seconds


class TaskScan:
    """One pass through a task file, which counts its tasks and finds its errors early.

    A run of `chosen` tasks knows their number, and leaves the rest of the file unread.
    """

    def __init__(self, tasks: TaskFile, folder: Path, chosen: ChosenTasks | None = None) -> None:
        self.chosen = chosen
        self._tasks, self._path = tasks, folder / DIGEST_FILE
        self._stopped, self._allowed = threading.Event(), threading.Event()
        self._allowed.set()
        self._digest, self._note = "", ""
        self.total = None if chosen is None else len(chosen)
        self._overview = TaskOverview() if chosen is None else chosen.overview
        self.has_task = False

    async def run(self) -> None:
        """Read the entire file in a thread. Raises TaskFileError."""
        try:
            if self.chosen is None:
                await to_daemon(self._read)
        finally:
            self._stopped.set()
            self.resume()

    def pause(self) -> None:
        """Make the thread that reads the task file wait until `resume` is called."""
        self._allowed.clear()

    def resume(self) -> None:
        """Let the thread that reads the task file continue after `pause`."""
        self._allowed.set()

    def describe(self) -> list[str]:
        """Return lines with the files, and the count and columns of the tasks read so far."""
        noun = "task" if self.chosen is None else "chosen task"
        is_complete = self.total is not None
        return self._overview.describe(self._tasks.files(), is_complete=is_complete, noun=noun)

    def report(self) -> None:
        """Log how the task file has changed since the last start, and store its digest."""
        if self._note:
            log.warning("%s", self._note)
        if self.chosen is None:
            self._path.write_text(json.dumps([self.total, self._digest]))

    def _read(self) -> None:
        """Count and hash all tasks, and note whether the file changed since the last start."""
        last_count, last_digest = 0, ""
        with contextlib.suppress(OSError, ValueError, TypeError):
            last_count, last_digest = json.loads(self._path.read_text())
        digest, count, same = hashlib.sha256(), 0, False
        for count, task in enumerate(self._tasks, 1):
            if not self._allowed.is_set():  # much cheaper than wait()
                self._allowed.wait()
            if self._stopped.is_set():
                return
            self._overview.add(task.fields)
            self.has_task = True
            digest.update(line_of(task))
            same = same or (count == last_count and digest.hexdigest() == last_digest)
        self.total, self._digest = count, digest.hexdigest()
        if last_count and not same:
            self._note = (
                f"{self._tasks.path} has changed in tasks that had not started. It had "
                f"{last_count:,} tasks and now has {count:,}, which are played as they are now."
            )
        elif last_count and count > last_count:
            self._note = f"{count - last_count:,} tasks were appended to {self._tasks.path}."


class BatchRun:
    """One `quiesce run`, which plays the tasks that have no results in the output folder yet.

    Attributes:
        summary: The statistics of the chosen tasks, including the results of earlier invocations.
        costs: What crashes and outages have cost.
        has_opened_results: Whether it has read the results, and so has applied `retry_failed`.
    """

    def __init__(
        self,
        tasks: TaskFile,
        folder: str,
        settings: BatchSettings,
        *,
        concurrency: int,
        selection: TaskSelection,
        workers: int = 1,
        cluster: RayCluster | None = None,
        pass_reward: float = 1.0,
        retry_failed: bool = False,
        keep_going: bool = False,
        archive: Archive | None = None,
        bucket: str | None = None,
        config: Mapping[str, object] | None = None,
        show: Callable[[list[str]], object] = lambda _: None,
    ) -> None:
        self._show = show
        self._keep_going = keep_going or retry_failed  # Failed tasks may well all fail again.
        self._tasks = tasks
        self._settings = evolve(settings, pass_reward=pass_reward)
        self._concurrency, self._retry_failed = concurrency, retry_failed
        self._selection = selection
        store = _store_of(folder, bucket)
        self._retention = ArchiveRetention(archive or Archive(), store)
        specs = settings.specs(workers)
        self._runtime = Runtime(store, specs, config_of(config), cluster)
        self.folder: Path = self._runtime.root
        self._saved_files = SavedFiles(self.folder, self._runtime.plane) if bucket else None
        self.summary = BatchSummary(settings.samples, pass_reward, settings.failed_reward)
        self.summary.skipped = tasks.skipped
        self.costs: dict[str, float] = {}
        self._capacity = settings.capacity(concurrency, workers, is_local=not cluster)
        self._console: Console | None = None
        self._errors = AgentErrors()
        self._misread = MisreadTasks()
        self.has_opened_results = False

    async def play(self) -> None:
        """Play the remaining tasks, and write their results and the summary.

        Raises JobError, TaskFileError, Preempted, and the errors of a store or a restore.
        """
        chosen = None
        if not self._selection.is_everything:
            chosen = await to_daemon(self._selection.choose, self._tasks)
        self.summary.chosen = chosen
        scan = TaskScan(self._tasks, self.folder, chosen)
        scanning = asyncio.create_task(scan.run())
        try:
            while not (scanning.done() or scan.has_task):
                await asyncio.wait([scanning], timeout=SCAN_FIRST_S)
            if scanning.done():
                scanning.result()
            scan.pause()  # it would take half of the interpreter's time from the start-up
            self._check_folder()
            await check_replicas(self._settings.models, self._settings.api_key())
            self.folder.parent.mkdir(parents=True, exist_ok=True)
            with open_console() as self._console:
                async with self._runtime:
                    await self._play(scan, scanning)
        finally:
            scanning.cancel()
            await asyncio.gather(scanning, return_exceptions=True)
            if chosen is not None:
                chosen.close()

    async def sync(self, *, has_new_results: bool) -> None:
        """Give the folder and the bucket the same results and histories, and play nothing.

        Afterwards this folder has written the newest snapshot, so no start replaces its files.

        Raises:
            JobError: The save has failed, or the bucket's results would replace the new ones.
        """
        assert self._saved_files is not None
        async with self._runtime as runtime:
            tasks = TaskLog(self._tasks, self.folder)
            rl = ResultCollector(
                runtime, tasks, self._settings, self._errors.add, keep_going=True
            ).rl
            engine = await runtime.open(rl, logged=[self._saved_files])
            await runtime.launcher.start()
            await self._restore(engine)
            if has_new_results and self._saved_files.is_from_elsewhere():
                raise JobError(
                    "Another machine has continued the run meanwhile, so the new results were not "
                    "uploaded. Stop it, and rescore again."
                )
            await to_daemon(self._saved_files.install)
            async with self._retention.running(rl.archive):
                await self._retention.synchronize(rl.archive)
                outcome = await engine.save_in_turn()
        if not isinstance(outcome, Saved):
            raise JobError(f"Could not save to the bucket: {outcome}. Run the same command again.")

    def lines(self) -> Iterator[str]:
        """Yield what is printed at the end of the run."""
        for line in self.summary.lines(self.costs):
            yield without_secrets(line, [self._settings.api_key()])
        yield from self._errors.lines()
        yield from self._misread.lines(self.folder / results_file.RESULTS_FILE)

    async def _play(self, scan: TaskScan, scanning: asyncio.Task[None]) -> None:
        """Restore the last snapshot, open the results file, and play the remaining tasks."""
        tasks = TaskLog(self._tasks, self.folder)
        self._misread = tasks.misread
        collector = ResultCollector(
            self._runtime,
            tasks,
            self._settings,
            self._errors.add,
            keep_going=self._keep_going,
            saved_files=self._saved_files,
        )
        logged = [self._saved_files] if self._saved_files else []
        engine = await self._runtime.open(collector.rl, logged=logged)
        if BatchSettings.read(self.folder) is None:
            self._settings.write(self.folder)
        await self._runtime.launcher.start()
        self._show(scan.describe())
        await self._restore(engine)
        if self._saved_files is not None and await to_daemon(self._saved_files.install):
            self._check_folder()
        self._announce_long_read()
        experiment = await self._checked_experiment(collector.rl)
        results = await to_daemon(
            lambda: ResultsFile(self.folder, self.summary, retry_failed=self._retry_failed)
        )
        self.has_opened_results = True
        with contextlib.closing(results), contextlib.closing(tasks):
            begun = {entry.prompt for entry in collector.rl.ledger.entries() if not entry.is_closed}
            begun.update(results.being_retried)
            await to_daemon(tasks.open, results.finished, begun, scan.chosen)
            self.summary.write_chosen(self.folder)
            extra = self._count_begun_by_others(results.finished, begun)
            if not self._capacity.allows(self._concurrency):  # Few enough tasks may be left.
                scan.resume()
                await scanning
                left = (scan.total or 0) + extra - self.summary.tasks
                self._capacity.check(left * self._settings.samples)
            await collector.prepare(results)
            await experiment.adopt(collector.rl)
            await self._report_start(collector.rl)
            with self._write_summary_on_exit(collector):
                async with self._retention.running(collector.rl.archive):
                    await self._collect(engine, collector, scan, scanning)
                    with contextlib.suppress(OSError):  # The end of the block reports it.
                        await self._retention.synchronize(collector.rl.archive)
            await to_daemon(results.move_a_reward_to_the_start)
        if tasks.error is not None:
            raise tasks.error

    async def _restore(self, engine: Engine) -> Restored:
        # A result or a rollout that is lost is played again, so an older snapshot does no harm.
        try:
            return await self._runtime.restore(engine, if_none="start", if_bad="older")
        except SnapshotRejected as error:
            if error.way_out != DAMAGED:
                raise
            way_out = (
                "replace it with an intact copy, or move all snapshot_* folders out of "
                f"{self.folder}. The results then stay, and the unfinished rollouts start over"
            )
            raise SnapshotRejected(error.snapshot, error.what, error.why, way_out) from error

    async def _collect(
        self,
        engine: JobEngine,
        collector: ResultCollector,
        scan: TaskScan,
        scanning: asyncio.Task[None],
    ) -> None:
        """Play the tasks while saving snapshots, scanning the task file and showing progress."""

        async def finish_scan() -> None:
            scan.resume()
            await scanning
            scan.report()

        progress = StatusLine(
            self.summary,
            total=lambda: scan.total,
            turns=lambda: collector.rl.costs.to_record().turns,
            waiting_calls=self._runtime.gym.count_waiting_calls,
        )
        async with (
            self._runtime.writing_ahead(engine, collector.rl),
            self._runtime.running(engine, default_notices()),
            asyncio.TaskGroup() as group,
        ):
            scanned = group.create_task(finish_scan())
            showing = group.create_task(progress.show(self._console))
            await collector.collect(self._concurrency)
            await scanned
            showing.cancel()
        if self._saved_files is None:  # A bucket's snapshots also hold the results.
            await _release_log(engine)

    @contextlib.contextmanager
    def _write_summary_on_exit(self, collector: ResultCollector) -> Iterator[None]:
        """Write `summary.json` when the block ends, even if it raises."""
        try:
            yield
        finally:
            self.costs = collector.rl.costs.totals()
            self.summary.restarts = read_restarts(self.folder)
            with contextlib.suppress(OSError):  # a failure here must not hide the original error
                self.summary.write(self.folder, self.costs)

    def _check_folder(self) -> None:
        """Raise JobError if the output folder holds other files or an incompatible run."""
        earlier = BatchSettings.read(self.folder)
        if earlier is None:
            refuse_foreign_folder(self.folder)
            return
        if self._saved_files is None:
            refuse_folder_of_bucket(self.folder)
        if earlier.samples != self._settings.samples:
            raise JobError(
                f"{self.folder} has {earlier.samples} samples of each task, and that number "
                f"cannot change. Pass --samples {earlier.samples}, or use another --out."
            )

    async def _checked_experiment(self, rl: JobController) -> Experiment:
        """Raise JobError if new results would not measure the same as those in the folder."""
        settings = self._settings
        retries = self._retry_failed
        if earlier := BatchSettings.read(self.folder):
            await check_settings(self.folder, rl, earlier, settings, retries=retries)
        experiment = Experiment(
            folder=self.folder,
            specs=self._runtime.specs,
            rescoring_specs=partial(settings.specs, 1, rescores=True),
            has_sandbox=settings.has_sandbox,
            is_program=settings.command is not None,
            concurrency=self._concurrency,
        )
        await check_results(experiment, rl, retries=retries)
        settings.write(self.folder)
        return experiment

    def _count_begun_by_others(self, finished: Collection[int], begun: Collection[int]) -> int:
        """Return how many unfinished tasks this run plays although they are not chosen."""
        extra = sum(not self.summary.covers(index) and index not in finished for index in begun)
        if extra:
            log.info(
                "An earlier start has begun %s that you have not chosen now. This run finishes "
                "that work too, so that none of it is lost.",
                counted(extra, "task"),
            )
        return extra

    def _announce_long_read(self) -> None:
        """Log that earlier results are being checked, if there are enough to take a while."""
        path = self.folder / results_file.RESULTS_FILE
        if path.exists() and (size := path.stat().st_size) >= LONG_READ_BYTES:
            log.info("Checking %d MB of earlier results against the task file.", size // 10**6)

    async def _report_start(self, rl: JobController) -> None:
        """Record and log what the restore has brought back, if the run continues."""
        restart = await rl.restarts.publish(rl.incarnation, None)
        if not (self.summary.tasks or restart.rollouts):
            return
        slow = await rl.slow_reasons(rl.ledger.unfinished_entries())
        log.info(
            "Resuming: %d tasks are finished. The others have %s%s",
            self.summary.tasks,
            restart.describe(),
            describe_slow(slow, "--fast-restore"),
        )
        outcomes = (await self._runtime.forecast()).get(forecast.FACT, {})
        behind = sum(
            kinds.get(forecast.TERMINAL, {}).get("rollouts", 0) for kinds in outcomes.values()
        )
        if behind := min(behind, restart.totals()["unfinished"]):
            log.info("%d of them go back to their sandbox's last save point, or its start.", behind)


async def _release_log(engine: Engine) -> None:
    """Delete the earlier snapshots of a run that has ended, which are all that links its log.

    Their rollouts are durable in the results and the archive, and the last snapshot has none.
    """
    try:
        async with asyncio.timeout(engine.config.seal_timeout_s):
            await engine.store.prune(keep_latest=1)
    except (OSError, SnapshotRejected) as error:
        log.warning("Could not delete the earlier snapshots (%r). The results are complete.", error)


def _store_of(folder: str, bucket: str | None) -> FolderStore:
    if not bucket:
        return FolderStore(folder)
    from quiesce.object_store import BucketStore

    return BucketStore(bucket, staging=folder)


def refuse_folder_of_bucket(folder: Path) -> None:
    """Raise JobError if a run is saved to a bucket, which would miss a change of the folder."""
    if (folder / FOLDER_ID_FILE).exists():
        raise JobError(f"{folder} is saved to a bucket. Pass the same --bucket again.")


def refuse_foreign_folder(folder: Path) -> None:
    """Raise JobError if an output folder is not a run, and has other files."""
    has_others = folder.is_dir() and any(map(_is_foreign, folder.iterdir()))
    if has_others and BatchSettings.read(folder) is None:
        raise JobError(
            f"{folder} is not empty, and not a run. Use a new folder. "
            "Only the --out of an earlier `quiesce run` can be reused."
        )


def _is_foreign(path: Path) -> bool:
    """Return whether a file in a new output folder comes from something other than quiesce."""
    ours = ("lock", "root.json", "lineage", "status.json", "run.json", "tmp_", ".", "lost+found")
    return not path.name.startswith((*ours, CHECKS_FOLDER))
