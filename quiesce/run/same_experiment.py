"""Refuses to add results to a run whose earlier ones have measured something else."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import AsyncIterator, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from quiesce.jobs.errors import JobError
from quiesce.jobs.launching.user_code import is_same_code
from quiesce.jobs.playing.controllers import JobController
from quiesce.jobs.playing.experiment import Experiment
from quiesce.participants.controller.costs import capture_keys
from quiesce.participants.gym.protocol import replays
from quiesce.participants.gym.protocol.ends import AGENT_ERROR, RESULT_ENDS
from quiesce.participants.histories.history import History
from quiesce.run.collector import result_text
from quiesce.run.results_file import RESULTS_FILE, RETRIED_FILE, read_tasks
from quiesce.run.rollout_result import RolloutResult
from quiesce.run.settings import BatchSettings
from quiesce.storage.disk.line_file import LineFile
from quiesce.storage.journal.saved_calls import has_tool_results
from quiesce.util.daemons import to_daemon

if TYPE_CHECKING:
    from quiesce.jobs.playing.rescoring import Replayer

SAMPLED_TASKS = 8
RECENT_TASKS = 1000  # The conversations of these are in the archive's newest files.
_FLAGS = {
    "model_name": "--model-name",
    "sampling": "--sampling",
    "max_turns": "--max-turns",
    "timeout_s": "--timeout",
    "agent_arguments": "--agent-arg",
}
_LIMITS = "max_turns", "timeout_s"
_REMEDY = (
    "Add --rescore to score them again without calling the model, or use another --out. To have "
    f"a rollout that cannot be rescored start over, remove its line from {RESULTS_FILE}."
)


async def check_settings(
    folder: Path, rl: JobController, earlier: BatchSettings, now: BatchSettings, *, retries: bool
) -> None:
    """Raise JobError if the folder has turns, and a setting that decides the score has changed.

    Args:
        retries: Whether failed rollouts start over. A higher limit then changes no other result.
    """
    changes = []
    for name, flag in _FLAGS.items():
        old, new = getattr(earlier, name), getattr(now, name)
        is_raised = name in _LIMITS and old is not None and (new is None or new > old)
        if old != new and not (is_raised and retries and not now.has_sandbox):
            changes.append(f"{flag} was {_shown(old)}, and is now {_shown(new)}")
    if not changes:
        return
    has_turns = await to_daemon(_has_turns, folder, earlier.samples)
    if has_turns or any(it.rows for it in rl.ledger.entries()) or await capture_keys(rl.plane):
        remedy = "Pass the earlier values, or use another --out."
        if earlier.agent_arguments != now.agent_arguments and len(changes) == 1:
            remedy = f"If that only changes the grader: {_REMEDY}"
        raise JobError(f"{folder} has rollouts with other settings: {'; '.join(changes)}. {remedy}")


def _shown(value: object) -> str:
    if isinstance(value, dict):
        value = " ".join(f"{name}={it}" for name, it in value.items())
    return repr(value) if value else "not set"


def _has_turns(folder: Path, samples: int) -> bool:
    tasks = (it for name in (RESULTS_FILE, RETRIED_FILE) for it in _tasks(folder / name, samples))
    return any(row.turns for rows in tasks for row in rows)


def _tasks(path: Path, samples: int) -> Iterator[list[RolloutResult]]:
    if path.exists():
        with contextlib.closing(LineFile(path)) as file:
            yield from (rows for _, rows in read_tasks(file, samples))


async def check_results(experiment: Experiment, rl: JobController, *, retries: bool) -> None:
    """Raise JobError if the agent now ends otherwise on a sample of the finished tasks."""
    assert rl.settings.code is not None
    folder = experiment.folder
    sample = await to_daemon(partial(_sample, folder, rl.group_size, retries=retries))
    rows = {row.id: row for task in sample for row in task}
    if not rows or rl.finished_journals is None:
        return

    def is_of_row(history: History) -> bool:
        row = rows[history.rollout_id]
        return history.turns == row.turns and result_text(history.result) == row.result

    histories = await to_daemon(rl.finished_journals.newest, rows, is_of_row)
    groups = [[histories[row.id] for row in task if row.id in histories] for task in sample]
    digest = rl.settings.code.digest
    stale = [row.id for row in rows.values() if not is_same_code(row.agent_digest, digest)]
    if stale and experiment.is_program:
        difference = "its command, its check or one of their scripts is another one"
    elif stale and histories.keys().isdisjoint(stale):
        difference = "its code is another one, and the folder lacks the conversations to try it on"
    else:
        difference = await experiment.difference_in(rl, _each(groups))
    if stale and not difference:
        changed = [[it for it in group if it.rollout_id in stale] for group in groups]
        difference = await _difference_in_rescoring(experiment, rl, changed)
    if difference:
        raise JobError(
            f"The agent has changed since it gave the results in {folder}: {difference}. {_REMEDY}"
        )


def _sample(folder: Path, samples: int, *, retries: bool) -> list[list[RolloutResult]]:
    """Return the rows of some tasks, without those that say nothing about the agent's code."""
    ends = RESULT_ENDS if retries else (*RESULT_ENDS, AGENT_ERROR)
    usable = (
        [row for row in rows if row.end in ends] for rows in _tasks(folder / RESULTS_FILE, samples)
    )
    recent = list(deque(filter(None, usable), RECENT_TASKS))
    return recent[:: -max(1, len(recent) // SAMPLED_TASKS)][:SAMPLED_TASKS]


async def _each(groups: Sequence[Sequence[History]]) -> AsyncIterator[Sequence[History]]:
    for group in groups:
        yield group


async def _difference_in_rescoring(
    experiment: Experiment, rl: JobController, groups: Sequence[Sequence[History]]
) -> str:
    """Execute the code that a replay skips, and describe a difference that occurs twice."""
    from quiesce.jobs.checks.behaviour import is_checkable

    def is_unchecked(history: History) -> bool:
        return not is_checkable(history) or has_tool_results(history.journal)

    olds = [it for group in groups if any(map(is_unchecked, group)) for it in group]
    outcomes = await _rescored_outcomes(experiment, rl, olds)
    differing = {
        old.rollout_id
        for old in olds
        if outcomes[old.rollout_id] not in ("", replays.outcome_of(old.result, old.error))
    }
    again = await _rescored_outcomes(experiment, rl, olds if differing else ())
    for name in sorted(differing):
        if again[name] == outcomes[name]:
            return replays.describe_difference(name, outcomes[name])
    return ""


async def _rescored_outcomes(
    experiment: Experiment, rl: JobController, olds: Sequence[History]
) -> dict[str, str]:
    from quiesce.jobs.playing.rescoring import OTHER_REQUESTS, NotRescored

    outcomes = dict.fromkeys((old.rollout_id for old in olds), "")

    async def rescore(replayer: Replayer, old: History) -> None:
        try:
            reply = await experiment.rescored(replayer, old, has_changed=True)
            outcomes[old.rollout_id] = replays.outcome_of(reply.result, reply.error)
        except NotRescored as why:
            if why.reason == OTHER_REQUESTS:  # Its detail has the digest of the new request.
                outcomes[old.rollout_id] = f"{replays.REQUEST} {why.detail}"

    await experiment.rescore_each(rl, olds, rescore)
    return outcomes
