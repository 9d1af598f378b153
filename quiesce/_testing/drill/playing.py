"""Plays the rollouts of a drill in a scratch folder, kills their servers, and restores them."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Coroutine, Iterable, Sequence
from pathlib import Path
from typing import Any, TypeVar

from quiesce._query.search import read
from quiesce._testing.drill.report import Crash
from quiesce._testing.drill.servers import POLL_S, DrillServers
from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.outcome import Saved
from quiesce.fsm.tables.rollout import OWN_FAILURES, ErrorPolicy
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
from quiesce.participants.gym.protocol.wire import RunReply
from quiesce.participants.histories.history import History
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.journal.reply import call_number

T = TypeVar("T")

SAVE_S = 120.0
MAX_OUTAGES = 2  # of one rollout
# How long a stopped rollout waits for the others, which may be waiting for a lock that it holds.
PATIENCE_S = 10.0


class _DrillRollouts(ResultSink):
    """Keeps the reply of each rollout, with its journal, in place of a training row."""

    needs_journals = True

    def __init__(self, runtime: Runtime, tasks: Sequence[Task]) -> None:
        super().__init__(self._keep_reply)
        parts = runtime.plane, runtime.barrier, runtime.gym
        source = TaskSource(ListLoader(tasks))
        settings = ControllerSettings(max_start_overs=2, policy=ErrorPolicy(OWN_FAILURES))
        self.rl = JobController(*parts, source=source, sink=self, settings=settings)
        self._replies: dict[str, RunReply] = {}
        self.captured: dict[str, dict[str, Row]] = {}
        self._outages = Counter[str]()

    async def add(self, index: int) -> str:
        """Add a rollout of the task at this index, and return its id."""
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
        if rollout_id not in self._replies:
            raise JobError(pump.last_refusal or f"{rollout_id} kept starting over. See the log.")
        return self._replies[rollout_id]

    def after_archive(self, reply: RunReply) -> None:
        """Raise JobError in an outage, which a job would wait out."""
        self._outages[reply.rollout_id] += reply.is_outage
        if self._outages[reply.rollout_id] >= MAX_OUTAGES:
            raise JobError(f"The drill cannot play a rollout, because {reply.error}")

    def _keep_reply(self, calls: Sequence[Row], reply: RunReply) -> dict[str, Any]:
        self._replies[reply.rollout_id] = reply
        self.captured[reply.rollout_id] = dict(zip(reply.rows, calls, strict=True))
        return {}


class Drill:
    """The running servers of a drill. Get one from `drilling`."""

    def __init__(self, specs: Sequence[ServerSpec], tasks: Sequence[Task], folder: Path) -> None:
        self._specs = specs
        self._tasks = tasks
        self._folder = folder
        self._root = folder / "job"
        self._stack = contextlib.AsyncExitStack()

    async def start(self) -> None:
        """Start the servers and a new controller, which know only what the snapshot has."""
        self._servers = DrillServers(Path(tempfile.mkdtemp(dir=self._folder)))
        specs = list(map(self._servers.wrap, self._specs))
        runtime = Runtime(FolderStore(self._root), specs, config_of(None))
        await self._stack.enter_async_context(runtime)
        assert isinstance(runtime.launcher, LocalLauncher)
        self._supervisor = runtime.launcher.supervisor
        self._rollouts = _DrillRollouts(runtime, self._tasks)
        self._rl = self._rollouts.rl
        self._engine = await runtime.open(self._rl)
        await runtime.launcher.start()
        await self._engine.restore(if_none="start")

    async def stop(self) -> None:
        await self._stack.aclose()

    async def play(self, index: int) -> History:
        """Play the task at this index without a crash."""
        reply = await self._rollouts.play(await self._rollouts.add(index))
        return History.of_reply(reply, rows=self._rollouts.captured[reply.rollout_id])

    async def crash_at(self, call: int) -> list[Crash]:
        """Play each task up to this model call, kill the servers, restore, and play to the end.

        A task whose rollout ends sooner is played again, up to its last model call.

        Raises:
            JobError: No rollout calls the model, or the servers cannot play or save them.
        """
        live = await self._play_and_kill(call)
        keys = keys_by_rollout(await self._rl.plane.keys(CAPTURE), live)
        await self.stop()
        histories = await to_daemon(lambda: list(read(self._root)))
        saved = {history.rollout_id: history for history in histories}
        await self.start()
        async with _running(map(self._rollouts.play, live)) as playing:
            replies = await asyncio.gather(*playing)
        crashes = []
        for reply in replies:
            name = reply.rollout_id
            entry = self._rl.ledger.get(name)
            assert entry is not None
            reason = entry.reason if entry.lineage > live[name] else ""
            before = saved.get(name, History(rollout_id=name))
            turns = len(keys[name]) if reason else before.turns
            crashes.append(Crash(entry.prompt, before, turns, reply, reason))
        return crashes

    async def _play_and_kill(self, call: int) -> dict[str, int]:
        """Return the lineage of each rollout that was in flight when the servers were killed."""
        clock = asyncio.get_running_loop().time
        ledger = self._rl.ledger
        drawing = asyncio.Lock()
        tasks = range(len(self._tasks))
        async with _running(self._approach(index, call, drawing) for index in tasks) as playing:
            deadline_s = clock() + PATIENCE_S
            while clock() < deadline_s:
                await asyncio.sleep(POLL_S)
                ended = [task.result() for task in playing if task.done()]
                if len(ended) == len(playing):
                    raise JobError(f"No rollout could be interrupted, because {ended[0]}")
                stopped = sum(map(self._servers.has_stopped, ledger.sent()))
                if stopped + len(ended) == len(playing):
                    break
                if not stopped:
                    deadline_s = clock() + PATIENCE_S
            outcome = await self._engine.save_before(SAVE_S, then="stay_paused")
            if not isinstance(outcome, Saved):
                raise JobError(f"The drill could not save its rollouts: {outcome}")
        await self._kill()
        sent = (entry for entry in ledger.entries() if entry.state == "dispatched")
        return {entry.rollout_id: entry.lineage for entry in sent}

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

    async def _approach(self, index: int, call: int, drawing: asyncio.Lock) -> str:
        """Play a task until it waits at a model call forever, or else return why it never does."""
        while True:
            async with drawing:
                name = await self._rollouts.add(index)
            self._servers.stop_at(name, call)
            history = History.of_reply(await self._rollouts.play(name))
            if history.error is not None and not self._servers.has_stopped(name):
                raise JobError(f"Task {index} fails even without a crash: {history.error}")
            if not (made := model_calls(history)):
                return "the agent made no call to the model's URL."
            if not (call := min(made, call - 1)):
                return "the agent did not wait for the model's reply."


def model_calls(history: History) -> int:
    """Return the number of the last call that a rollout made to the model."""
    calls = (entry.call for entry in history.journal.entries if entry.call)
    return max(map(call_number, calls), default=0)


@contextlib.asynccontextmanager
async def _running(work: Iterable[Coroutine[Any, Any, T]]) -> AsyncIterator[list[asyncio.Task[T]]]:
    """Run coroutines until the block ends."""
    tasks = [asyncio.create_task(coroutine) for coroutine in work]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@contextlib.asynccontextmanager
async def drilling(specs: Sequence[ServerSpec], tasks: Sequence[Task]) -> AsyncIterator[Drill]:
    """Start these servers in a scratch folder. Neither is left when the block ends."""
    with tempfile.TemporaryDirectory(prefix="quiesce-drill-") as folder:
        drill = Drill(specs, tasks, Path(folder))
        try:
            await drill.start()
            yield drill
        finally:
            await drill.stop()
