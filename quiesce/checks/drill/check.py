"""Plays tasks with and without crashes on the same replies, and compares their results."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence

from quiesce.checks.drill.playing import Crashed, Drill, all_of, drilling, model_calls, running
from quiesce.checks.drill.report import Crash, DrillReport, Interruption
from quiesce.checks.drill.servers import POLL_S, Play
from quiesce.checks.driver import InterruptedPlay, TaskTrial
from quiesce.fsm.ports.config import Duration, seconds
from quiesce.jobs.blocking import BlockingJob, async_job_of
from quiesce.jobs.checks.model_check import describe_mismatch
from quiesce.jobs.errors import JobError
from quiesce.jobs.job import Job, servers_of
from quiesce.jobs.launching.servers import ServerSpec
from quiesce.jobs.playing.task_reader import task_list
from quiesce.participants.controller.steps import Task
from quiesce.participants.gym.protocol.wire import RunReply
from quiesce.participants.histories.history import History
from quiesce.storage.journal.journal import STEP
from quiesce.storage.journal.saved_calls import is_user_step
from quiesce.storage.journal.seeds import new_seed
from quiesce.util.reply import call_number

LATEST_CALL = 4  # SIGKILL comes at this model call, unless the rollout is shorter.
EQUAL_RESULTS = 8  # So many undisturbed results must agree before a crash is blamed.
INTERRUPTIONS = list(Interruption)
REPLAY_REMEDY = (
    "The result depends on state that a replay does not rebuild, such as a change that a step "
    "makes, a global variable or generator, or a file. Return changes from steps, and create "
    "generators inside the agent."
)
CRASH_REMEDY = (
    "Look for state that the killed run leaves behind or that expires, and for a call that is "
    "applied twice. Name sessions with uuid4(), because `random` repeats after a crash."
)


def check_job(
    job: Job | BlockingJob, tasks: Iterable[Task], *, downtime_s: Duration = 0.0
) -> DrillReport:
    """Test that crashes change no result of a job's agent, as `quiesce run --drill` does.

    Each task is played once on the job's model. It is played again on the same replies and random
    numbers, and interrupted as the agent returns, at a model call, inside a tool call or step, and
    by SIGTERM. New processes finish it each time. The agent's tools and effects are real. The
    results are compared, and so are the calls that the job's tools have received.

    Args:
        job: A job that is not running. Its servers are started on this machine, and its folder is
            left alone.
        tasks: A few tasks, which are played at once, one rollout of each.
        downtime_s: How long to wait before each restore, to let sessions expire.

    Returns:
        The report. Its `not_compared` lists the tasks whose results vary even without a crash.

    Raises:
        AssertionError: A crash changes a result or loses a reply, or a task fails by itself. The
            message has the report.
        ValueError: There are no tasks.
    """
    __tracebackhide__ = True  # pytest then shows the caller's line
    specs, trained = servers_of(async_job_of(job))
    if not (chosen := dict(enumerate(task_list(tasks)))):
        raise ValueError("check_job needs at least one task.")
    downtime_s = 0.0 if downtime_s == 0 else seconds("downtime_s", downtime_s)
    try:
        report = asyncio.run(run_drill(specs, chosen, trained, downtime_s))
    except JobError as error:
        raise AssertionError(f"The job cannot be checked. {error}") from None
    if report.has_failed:
        raise AssertionError(str(report))
    return report


async def run_drill(
    specs: Sequence[ServerSpec],
    tasks: Mapping[int, Task],
    trained_models: Sequence[str],
    downtime_s: float = 0.0,
) -> DrillReport:
    """Drill these tasks, which are given by their indexes.

    Raises:
        JobError: A task fails without a crash, or no rollout can be interrupted.
    """
    async with drilling(specs, tasks) as drill:
        trials = [_DrilledTask(drill, index) for index in tasks]
        await all_of(trial.play_undisturbed() for trial in trials)
        for trial in trials:
            if (error := trial.reference.error) is not None:
                raise JobError(f"Task {trial.index} fails even without a crash: {error}")
        replies = [trial.reference for trial in trials]
        others = {model for reply in replies for model in reply.other_models}
        if others and not any(reply.turns for reply in replies):
            raise JobError(describe_mismatch(trained_models, others))
        if not any(map(model_calls, replies)):
            raise JobError("The agent made no call to the model's URL.")
        await _run_together(drill, trials, downtime_s)
    if not (crashes := [crash for trial in trials for crash in trial.crashes.values()]):
        raise JobError(
            "No rollout could be interrupted. The agent must wait for the model's reply."
        )
    failures = {trial.index: trial.failure() for trial in trials}
    doubts = {trial.index: doubt for trial in trials if (doubt := trial.doubt())}
    return DrillReport(crashes, failures, doubts)


async def _run_together(drill: Drill, trials: Sequence[_DrilledTask], downtime_s: float) -> None:
    """Run the trials. They share the servers, so a crash is made when all of them wait for one."""
    async with running(trial.verdicts() for trial in trials) as runs:
        while len(ended := [run.result() for run in runs if run.done()]) < len(runs):
            waiting = [trial.request for trial in trials if trial.request]
            if len(ended) + len(waiting) == len(runs):
                first = min(point for point, _, _ in waiting)
                due = {play: future for point, play, future in waiting if point == first}
                outcome = await drill.crash(INTERRUPTIONS[first], list(due), downtime_s)
                for future in due.values():
                    future.set_result(outcome)
            await asyncio.sleep(POLL_S)


class _DrilledTask(TaskTrial[RunReply]):
    """A task whose first rollout records the replies. Its points are indexes of `INTERRUPTIONS`.

    Attributes:
        crashes: The first crash at each point.
        request: The point and rollout of the crash that it waits for, and the future outcome.
    """

    def __init__(self, drill: Drill, index: int) -> None:
        super().__init__(max_undisturbed=EQUAL_RESULTS, confirms=True)
        self.index = index
        self.crashes: dict[int, Crash] = {}
        self.request: tuple[int, Play, asyncio.Future[Crashed]] | None = None
        self._drill = drill
        self._seed = new_seed()

    async def play(self) -> RunReply:
        return await self._drill.play(self._next_play())

    def points(self) -> Iterable[int]:
        return range(len(INTERRUPTIONS))

    async def interrupt(self, point: int) -> InterruptedPlay[RunReply] | None:
        if not (call := _call_to_stop_at(INTERRUPTIONS[point], self.reference)):
            return None
        outcome = asyncio.Future[Crashed]()
        self.request = point, self._next_play(call), outcome
        crashes, undisturbed = await outcome
        self.request = None
        if reply := undisturbed.get(self.index):
            self.undisturbed.append(reply)
        is_first = not self.crashes
        if crash := crashes.get(self.index):
            self.crashes.setdefault(point, crash)
        if is_first and INTERRUPTIONS[point] is Interruption.END:
            await self._drop_harmful_seed()
        return InterruptedPlay(point, run=crash.reply) if crash else None

    def compare(self, run: RunReply, expected: RunReply | None = None) -> str:
        replies = [*self.undisturbed, expected or self.reference]
        return self._drill.difference(run, [one for one in replies if one.error is None])

    def failure(self) -> list[str]:
        head = f"task {self.index}"
        for crash in self.crashes.values():
            if crash.is_complete_replay and (
                found := crash.reply.error or self.compare(crash.reply, crash.lost_reply)
            ):
                return [f"{head} has another result in a replay: {found}", f"  {REPLAY_REMEDY}"]
        if self.confirmed:
            point, reply = self.confirmed
            after = f"{INTERRUPTIONS[point].value}: {self.difference(reply)}"
            return [f"{head} has another result after {after}", f"  {CRASH_REMEDY}"]
        if all(reply.error is None for reply in self.undisturbed):
            for crash in self.crashes.values():
                if crash.reply.error is not None:
                    after = f"{crash.interruption.value}: {crash.reply.error:.300}"
                    return [f"{head} failed after {after}", f"  {CRASH_REMEDY}"]
        return []

    def doubt(self) -> str:
        """Return why it is unknown whether a crash changes its result, or ""."""
        if self.failure():
            return ""
        if not self.crashes:
            return "it always ended before it could be interrupted"
        if variation := self.variation():
            return f"its result varies even without a crash: {variation:.300}"
        found = next(iter(self.suspects().values()), "")
        return found and f"its result differed, but not when the crash was repeated: {found}"

    async def play_undisturbed(self) -> None:
        await super().play_undisturbed()
        if len(self.undisturbed) > 1:
            await self._drop_harmful_seed()

    async def _drop_harmful_seed(self) -> None:
        """Give each rollout its own seed, if only the shared one makes the result vary.

        A rollout may find a session that an earlier one has named after the same random number.
        """
        if self._seed and self.variation() and not self.failure():
            reply = await self._drill.play(Play(self.index, "", "reuse"))
            if not self.difference(reply):
                self._seed = ""
                self.undisturbed[1:] = [reply]

    def _next_play(self, call: int = 0) -> Play:
        if not self.undisturbed:
            return Play(self.index, self._seed, "record")
        # Replies that quote an id of the first rollout may make the others fail.
        has_failed = any(reply.error for reply in self.undisturbed)
        return Play(self.index, self._seed, "live" if has_failed else "reuse", call)


def _call_to_stop_at(interruption: Interruption, undisturbed: RunReply) -> int:
    """Return the model call at or after which to interrupt a rollout, or 0 if there is none."""
    journal = History.of_reply(undisturbed).journal
    last = model_calls(undisturbed)
    if interruption is Interruption.MODEL_CALL:
        return min(last, LATEST_CALL)
    if interruption is Interruption.SIGTERM:
        return last
    if journal.kind != "loop":  # A program's tools and its end are inside its sandbox.
        return 0
    if interruption is Interruption.END:
        return last
    call = chosen = 0
    for entry in journal.entries:
        is_tool = is_user_step(entry) or not (entry.server == STEP or entry.is_other_host)
        if entry.call is not None:
            call = call_number(entry.call)
        elif is_tool and (call <= LATEST_CALL or not chosen):
            chosen = call
    return chosen
