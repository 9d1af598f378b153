"""Plays the rollouts of a drill in a scratch folder, interrupts them, and restores them."""

from __future__ import annotations

import asyncio
import contextlib
import math
import signal
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from quiesce.checks.drill.received import Received, received_difference
from quiesce.checks.drill.report import Crash, Interruption
from quiesce.checks.drill.servers import POLL_S, DrillServers, Play
from quiesce.checks.driver import result_difference
from quiesce.fsm.ports.outcome import Saved
from quiesce.fsm.tables.rollout import RUN_FAILURES, ErrorPolicy
from quiesce.jobs.errors import JobError
from quiesce.jobs.launching.local_launcher import LocalLauncher
from quiesce.jobs.launching.servers import ServerSpec
from quiesce.jobs.lifecycle.runtime import Runtime, config_of
from quiesce.jobs.playing.controllers import (
    ControllerSettings,
    JobController,
    JobPump,
    ResultSink,
    TaskSource,
)
from quiesce.participants.controller.loader import ListLoader
from quiesce.participants.controller.steps import Task
from quiesce.participants.controller.training_rows import keys_by_rollout
from quiesce.participants.data_plane.plane import CAPTURE, Row
from quiesce.participants.gym.protocol.wire import RunReply, describe_reason
from quiesce.participants.histories.history import History
from quiesce.query.search import read
from quiesce.storage.folder.store import FolderStore
from quiesce.util.daemons import to_daemon
from quiesce.util.reply import call_number

Crashed = tuple[dict[int, Crash], dict[int, RunReply]]

SAVE_S = 120.0
MAX_OUTAGES = 2  # of one rollout
# How long a stopped rollout waits for the others, which may be waiting for a lock that it holds.
PATIENCE_S = 10.0
# Inside a tool call its time limits run, and a blocking step keeps the others from arriving.
TOOL_PATIENCE_S = 2.0


class _DrillRollouts(ResultSink):
    """Keeps the reply of each rollout, with its journal, in place of a training row."""

    needs_journals = True

    def __init__(self, runtime: Runtime, tasks: Sequence[Task]) -> None:
        super().__init__(self._keep_reply)
        parts = runtime.plane, runtime.barrier, runtime.gym
        source = TaskSource(ListLoader(tasks))
        settings = ControllerSettings(max_start_overs=2, policy=ErrorPolicy(RUN_FAILURES))
        self.rl = JobController(*parts, source=source, sink=self, settings=settings)
        self.replies: dict[str, RunReply] = {}
        self.captured: dict[str, Sequence[Row]] = {}
        self._outages = Counter[str]()
        self._drawing = asyncio.Lock()

    async def add(self, index: int) -> str:
        """Add a rollout of the task at this index, and return its id."""
        async with self._drawing:
            self.rl.loader.put_back(index)
            group = await self.rl.draw()
        assert group is not None
        return self.rl.ledger.group(group)[0].rollout_id

    async def play(self, rollout_id: str) -> RunReply:
        """Play a rollout to its end. Raises JobError if it is given up."""
        pump = JobPump(self.rl, concurrency=1, max_open_groups=1)
        try:
            await pump.run([rollout_id.partition("_")[0]])
        except ExceptionGroup as group:
            raise group.exceptions[0] from None
        if rollout_id not in self.replies:
            raise JobError(pump.last_refusal or f"{rollout_id} kept starting over. See the log.")
        return self.replies[rollout_id]

    def after_archive(self, reply: RunReply) -> None:
        """Raise JobError in an outage, which a job would wait out."""
        self._outages[reply.rollout_id] += reply.is_outage
        if self._outages[reply.rollout_id] >= MAX_OUTAGES:
            raise JobError(f"The drill cannot play a rollout, because {reply.error}")

    def _keep_reply(self, calls: Sequence[Row], reply: RunReply) -> dict[str, Any]:
        self.replies[reply.rollout_id] = reply
        self.captured[reply.rollout_id] = calls
        return {}


class Drill:
    """The running servers of a drill. Get one from `drilling`."""

    def __init__(
        self, specs: Sequence[ServerSpec], tasks: Mapping[int, Task], folder: Path
    ) -> None:
        self._specs = specs
        self._tasks = list(tasks.values())
        self._positions = {index: position for position, index in enumerate(tasks)}
        self._folder = folder
        self._root = folder / "job"
        self._stack = contextlib.AsyncExitStack()
        self._received: dict[tuple[str, int], Received] = {}  # by rollout and run
        self._repeating: set[tuple[str, int]] = set()  # the runs that may repeat finished calls

    async def start(self) -> None:
        """Start the servers and a new controller, which know only what the snapshot has."""
        self._servers = DrillServers(self._folder, Path(tempfile.mkdtemp(dir=self._folder)))
        specs = list(map(self._servers.wrap, self._specs))
        runtime = Runtime(FolderStore(self._root), specs, config_of(None))
        await self._stack.enter_async_context(runtime)
        assert isinstance(runtime.launcher, LocalLauncher)
        self._supervisor = runtime.launcher.supervisor
        self._rollouts = _DrillRollouts(runtime, self._tasks)
        self._rl = self._rollouts.rl
        self._engine = await runtime.open(self._rl)
        await runtime.launcher.start()
        await runtime.restore(self._engine, if_none="start")
        await self._stack.enter_async_context(runtime.writing_ahead(self._engine, self._rl))

    async def stop(self) -> None:
        await self._stack.aclose()

    async def play(self, play: Play) -> RunReply:
        """Play a rollout without a crash."""
        reply = await self._rollouts.play(await self._add(play))
        self._note_received(reply)
        return reply

    def difference(self, run: RunReply, undisturbed: Sequence[RunReply]) -> str:
        """Describe how a run's result or its tools' calls differ from these runs', or return ""."""
        made, *expected = (self._received[_run_id(reply)] for reply in (run, *undisturbed))
        results = [reply.result for reply in undisturbed]
        ran_again = _run_id(run) in self._repeating
        return result_difference(run.result, results) or received_difference(
            made, expected, ran_again=ran_again
        )

    def why_started_over(self, crash: Crash) -> str:
        """Return the server's own explanation if it has left one, or else that of the code."""
        detail = self._servers.refusal_of(crash.reply.rollout_id)
        return detail or describe_reason(crash.start_over_reason)

    def _note_received(self, reply: RunReply) -> None:
        self._received[_run_id(reply)] = self._servers.received(reply.rollout_id)

    def captured(self, rollout_id: str) -> Sequence[Row]:
        """Return the token rows of a rollout that has finished since the last start."""
        return self._rollouts.captured[rollout_id]

    async def crash(
        self, interruption: Interruption, plays: Sequence[Play], downtime_s: float = 0.0
    ) -> Crashed:
        """Interrupt these rollouts, restore them in new processes, and play them to their end.

        Returns:
            By task, the crashes, and each result that an agent returned before them.

        Raises:
            JobError: The servers cannot play or save them.
        """
        names = {await self._add(play): play for play in plays}
        await self._play_and_save(interruption, list(names))
        entries = filter(None, map(self._rl.ledger.get, names))
        live = {entry.rollout_id: entry.lineage for entry in entries if entry.state == "dispatched"}
        undisturbed = {
            play.task: reply
            for name, play in names.items()
            if (reply := self._servers.reply_of(name) or self._rollouts.replies.get(name))
        }
        for reply in undisturbed.values():
            self._note_received(reply)
        if interruption is not Interruption.SIGTERM:
            await self._kill()
        keys = keys_by_rollout(await self._rl.plane.keys(CAPTURE), live)
        await self.stop()
        histories = await to_daemon(lambda: list(read(self._root)))
        saved = {history.rollout_id: history for history in histories}
        await asyncio.sleep(downtime_s)
        await self.start()
        crashes = {}
        for reply in await all_of(map(self._rollouts.play, live)):
            name = reply.rollout_id
            entry = self._rl.ledger.get(name)
            assert entry is not None
            reason = entry.reason if entry.lineage > live[name] else ""
            before = saved.get(name, History(rollout_id=name))
            turns = len(keys[name]) if reason else before.turns
            task = names[name].task
            # No replay repeats a reading, so such a result is compared with undisturbed ones.
            has_read_clock = self._servers.has_mark(name, "read_clock")
            lost_reply = None if has_read_clock else undisturbed.get(task)
            crashes[task] = Crash(interruption, task, before, turns, reply, reason, lost_reply)
            self._note_received(reply)
            if crashes[task].outcomes():
                self._repeating.add(_run_id(reply))
        return crashes, undisturbed

    async def _add(self, play: Play) -> str:
        name = await self._rollouts.add(self._positions[play.task])
        self._servers.add(name, play)
        return name

    async def _play_and_save(self, interruption: Interruption, names: Sequence[str]) -> None:
        """Bring rollouts to the point of their interruption, with a snapshot at or before it."""
        servers = self._servers
        servers.stop(names, at_end=interruption is Interruption.END)
        async with running(map(self._rollouts.play, names)) as tasks:
            playing = dict(zip(names, tasks, strict=True))
            patience_s = math.inf if interruption is Interruption.END else PATIENCE_S
            await _until_stopped(playing, servers.has_stopped, patience_s)
            is_last = interruption is not Interruption.TOOL_CALL
            outcome = await self._engine.save_before(
                SAVE_S, then="stay_paused" if is_last else "resume"
            )
            if not isinstance(outcome, Saved):
                raise JobError(f"The drill could not save its rollouts: {outcome}")
            if not is_last:
                servers.continue_into_tools()
                await _until_stopped(playing, servers.is_in_tool, TOOL_PATIENCE_S)

    async def _kill(self) -> None:
        """Kill the servers, and wait until their supervisor has ended what they had started."""
        # The supervisor must not restart them, so it is stopped first. They are frozen meanwhile,
        # or they would shut down in good order.
        self._servers.send_signal(signal.SIGSTOP)
        stopping = asyncio.create_task(self._supervisor.stop())
        try:
            await asyncio.wait([stopping], timeout=10 * POLL_S)
        finally:
            self._servers.send_signal(signal.SIGKILL)
            await stopping


def _run_id(reply: RunReply) -> tuple[str, int]:
    return reply.rollout_id, reply.attempt_index


async def _until_stopped(
    playing: Mapping[str, asyncio.Task[RunReply]],
    has_stopped: Callable[[str], bool],
    patience_s: float,
) -> None:
    """Wait until all rollouts have stopped or ended, or the first has waited for long enough."""
    clock = asyncio.get_running_loop().time
    deadline_s = math.inf
    while clock() < deadline_s:
        await asyncio.sleep(POLL_S)
        ended = {task.result().rollout_id for task in playing.values() if task.done()}
        stopped = set(filter(has_stopped, playing))
        if stopped | ended == playing.keys():
            return
        if stopped:
            deadline_s = min(deadline_s, clock() + patience_s)


def model_calls(reply: RunReply) -> int:
    """Return the number of the last call that a rollout made to the model."""
    calls = (entry.call for entry in History.of_reply(reply).journal.entries if entry.call)
    return max(map(call_number, calls), default=0)


async def all_of[T](work: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run coroutines at once and return their results. The first error cancels the others."""
    async with running(work) as tasks:
        return await asyncio.gather(*tasks)


@contextlib.asynccontextmanager
async def running[T](
    work: Iterable[Coroutine[Any, Any, T]],
) -> AsyncIterator[list[asyncio.Task[T]]]:
    """Run coroutines until the block ends."""
    tasks = [asyncio.create_task(coroutine) for coroutine in work]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@contextlib.asynccontextmanager
async def drilling(specs: Sequence[ServerSpec], tasks: Mapping[int, Task]) -> AsyncIterator[Drill]:
    """Start these servers in a scratch folder. Neither is left when the block ends."""
    with tempfile.TemporaryDirectory(prefix="quiesce-drill-") as folder:
        drill = Drill(specs, tasks, Path(folder))
        try:
            await drill.start()
            yield drill
        finally:
            await drill.stop()
