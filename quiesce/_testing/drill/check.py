"""Plays tasks with and without crashes on the same replies, and compares their results (W98)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence

from attrs import frozen

from quiesce._testing.drill.playing import Drill, all_of, drilling, model_calls
from quiesce._testing.drill.report import Crash, DrilledTask, DrillReport, Interruption
from quiesce._testing.drill.servers import Play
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
from quiesce.storage.journal.reply import call_number
from quiesce.storage.journal.saved_calls import is_user_step
from quiesce.storage.journal.seeds import new_seed

LATEST_CALL = 4  # SIGKILL comes at this model call, unless the rollout is shorter.
EQUAL_RESULTS = 8  # So many undisturbed results must agree before a crash is blamed.


def check_job(
    job: Job | BlockingJob, tasks: Iterable[Task], *, downtime_s: Duration = 0.0
) -> DrillReport:
    """Test that crashes change no result of a job's agent, as `quiesce run --drill` does.

    Each task is played once on the job's model. It is played again on the same replies and random
    numbers, and interrupted as the agent returns, at a model call, inside a tool call or step, and
    by SIGTERM. New processes finish it each time. The agent's tools and effects are real.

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
        seeds = {index: new_seed() for index in tasks}
        replies = await all_of(drill.play(Play(*pair, "record")) for pair in seeds.items())
        drilled = [
            DrilledTask(index, seeds[index], [reply])
            for index, reply in zip(tasks, replies, strict=True)
        ]
        for index, reply in zip(tasks, replies, strict=True):
            if reply.error is not None:
                raise JobError(f"Task {index} fails even without a crash: {reply.error}")
        others = {model for reply in replies for model in reply.other_models}
        if others and not any(reply.turns for reply in replies):
            raise JobError(describe_mismatch(trained_models, others))
        if not any(map(model_calls, replies)):
            raise JobError("The agent made no call to the model's URL.")
        await _Comparison(drill, drilled, downtime_s).run()
    if not any(task.crashes for task in drilled):
        raise JobError(
            "No rollout could be interrupted. The agent must wait for the model's reply."
        )
    return DrillReport(drilled)


@frozen
class _Comparison:
    """Interrupts tasks whose replies are recorded, and finds out why results differ."""

    drill: Drill
    tasks: Sequence[DrilledTask]
    downtime_s: float

    async def run(self) -> None:
        for interruption in Interruption:
            for task, crash in await self._crash(interruption, self.tasks):
                task.crashes.append(crash)
            if interruption is Interruption.END:
                await all_of(map(self._drop_harmful_seed, self.tasks))
        await all_of(map(self._look_for_variation, self.tasks))
        for interruption in Interruption:
            suspected = [
                task
                for task in self.tasks
                if task.is_suspected
                if any(crash.interruption is interruption for crash in task.suspects())
            ]
            for task, crash in await self._crash(interruption, suspected):
                if task.difference(crash.reply) and not task.variation():
                    task.confirmed = crash

    async def _crash(
        self, interruption: Interruption, tasks: Sequence[DrilledTask]
    ) -> list[tuple[DrilledTask, Crash]]:
        plays = [
            _next_play(task, call)
            for task in tasks
            if (call := _call_to_stop_at(interruption, task.undisturbed[0]))
        ]
        if not plays:
            return []
        crashes, undisturbed = await self.drill.crash(interruption, plays, self.downtime_s)
        by_index = {task.index: task for task in tasks}
        for index, reply in undisturbed.items():
            by_index[index].undisturbed.append(reply)
        return [(by_index[crash.task], crash) for crash in crashes]

    async def _look_for_variation(self, task: DrilledTask) -> None:
        """If a task's result has differed, play it until that happens without a crash too."""
        # A rollout in this later process also shows which other fields vary, such as a pid.
        is_due = bool(task.suspects() or task.failure())
        while is_due:
            task.undisturbed.append(await self.drill.play(_next_play(task)))
            await self._drop_harmful_seed(task)
            is_due = task.is_suspected and len(task.undisturbed) < EQUAL_RESULTS

    async def _drop_harmful_seed(self, task: DrilledTask) -> None:
        """Give each rollout its own seed, if only the shared one makes the result vary.

        A rollout may find a session that an earlier one has named after the same random number.
        """
        if task.seed and task.variation() and not task.failure():
            reply = await self.drill.play(Play(task.index, "", "reuse"))
            if not task.difference(reply):
                task.seed = ""
                task.undisturbed[1:] = [reply]


def _next_play(task: DrilledTask, call: int = 0) -> Play:
    # Replies that quote an id of the first rollout may make the others fail.
    has_failed = any(reply.error for reply in task.undisturbed)
    return Play(task.index, task.seed, "live" if has_failed else "reuse", call)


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
