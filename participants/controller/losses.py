"""Logs and counts what a restore discards, once that restore has taken effect."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping, Sequence, Sized

from attrs import frozen

from quiesce.participants.controller.costs import Costs
from quiesce.participants.controller.reported import RESTORE, STEP_MISMATCH
from quiesce.participants.controller.state import Loaded
from quiesce.participants.controller.training_queue import SAME_NUMBER
from quiesce.participants.data_plane.packed import get_packed
from quiesce.participants.data_plane.plane import TRAIN, DataPlane, batches
from quiesce.participants.gym.protocol.wire import describe_reason
from quiesce.util.logs import logger

_log = logger("quiesce.controller")


@frozen
class WorkDone:
    """An amount of rollout work, in model calls (turns) and tokens."""

    turns: int
    tokens: int


@frozen
class _Staged:
    """What a restore will discard, remembered until the restore takes effect."""

    loaded: Loaded
    live_turns: int
    steps: dict[int, WorkDone]
    logged: Sequence[int]


class RestoreLosses:
    """Collects what a restore discards, and reports it once the restore has taken effect.

    A restore may be rolled back after `stage`, so nothing is counted before `report`.

    Attributes:
        logs_summary: Whether to log the outcomes. A job has its own account of them.
    """

    def __init__(self, costs: Costs) -> None:
        self._costs = costs
        self.logs_summary = True
        self._staged: _Staged | None = None
        self._discarded_steps: dict[int, WorkDone] = {}

    def stage(
        self,
        loaded: Loaded,
        live_turns: int,
        steps: dict[int, WorkDone],
        logged: Sequence[int] = (),
    ) -> None:
        """Remember what a restore discards, so that `report` can log it once it takes effect.

        Args:
            loaded: What the restore decided for each rollout.
            live_turns: The number of turns of the rollouts that continue.
            steps: The turns and tokens of each discarded training step.
            logged: The tokens of each turn that the row log has, and the restore has not loaded.
        """
        self._staged = _Staged(loaded, live_turns, steps, logged)

    def roll_back(self) -> None:
        """Forget the losses of a restore that did not take effect."""
        self._staged = None

    def report(self) -> None:
        """Log what the last restore discarded, and add it to the cost counters, once."""
        if self._staged is None:
            return
        staged, self._staged = self._staged, None
        loaded, self._discarded_steps = staged.loaded, staged.steps
        lost_turns = self._costs.restored(staged.live_turns, staged.logged)
        self._costs.count("start_overs", RESTORE, len(loaded.started_over))
        for reason, rollouts in Counter(loaded.dropped.values()).items():
            self._costs.count("rollouts_dropped", reason, rollouts)
        if self.logs_summary and (loaded.decisions or lost_turns):
            level = logging.WARNING if loaded.started_over or loaded.dropped else logging.INFO
            _log.log(level, "%s", _summary(loaded, lost_turns))
        if staged.steps:
            _log.warning(
                "The restore discarded the rows of steps %s (%d turns). The trainer had not "
                "committed those steps, but the checkpoint's Anchor says that they were trained. "
                "Check the step number in that Anchor.",
                *(sorted(staged.steps), sum(work.turns for work in staged.steps.values())),
            )

    def step_requested(self, step: int) -> None:
        """Count a discarded step as lost work, now that the trainer has requested it again."""
        if (work := self._discarded_steps.pop(step, None)) is not None:
            self._costs.redone(STEP_MISMATCH, work.turns, work.tokens)
            _log.warning(
                "The trainer asks for step %d, but the restore treated that step as already "
                "trained and discarded its rollouts, so %d saved turns are lost. %s.",
                *(step, work.turns, SAME_NUMBER),
            )


async def discarded_work(plane: DataPlane, loaded: Loaded) -> dict[int, WorkDone]:
    """Count the turns and tokens of each training step whose rows a restore discards.

    Call it before the data plane deletes those rows.
    """
    return {
        int(step): await _count_work(plane, keys) for step, keys in loaded.discarded_steps.items()
    }


async def _count_work(plane: DataPlane, keys: Sequence[str]) -> WorkDone:
    """Count the turns and tokens in these training rows.

    A row without the column `turns` counts as one turn. If reading fails, every row does.
    """
    turns = tokens = 0
    try:
        for batch in batches(keys):
            for row in (await get_packed(plane, TRAIN, batch)).values():
                count, ids = row.get("turns"), row.get("token_ids")
                turns += count if type(count) is int else 1
                tokens += len(ids) if isinstance(ids, Sized) else 0
    except (KeyError, ValueError, OSError, TimeoutError):
        return WorkDone(len(keys), 0)
    return WorkDone(turns, tokens)


def _summary(loaded: Loaded, lost_turns: int) -> str:
    """Return the log line that counts the restored rollouts by outcome."""
    counts = [
        f"{len(loaded.continued)} continue",
        f"{len(loaded.kept) + len(loaded.answered)} finished",
        f"{len(loaded.not_started)} not started",
        f"{len(loaded.started_over)} start over{_reasons(loaded.started_over)}",
        f"{len(loaded.dropped)} dropped{_reasons(loaded.dropped)}",
    ]
    lost = f" At least {lost_turns} turns are not in the snapshot." if lost_turns else ""
    return f"Restored rollouts: {', '.join(counts)}.{lost}"


def _reasons(by_rollout: Mapping[str, str]) -> str:
    """Format how often each reason occurs, in parentheses, or return "" if there is none."""
    counts = Counter(by_rollout.values()).most_common()
    reasons = "; ".join(f"{count}: {describe_reason(reason)}" for reason, count in counts)
    return f" ({reasons})" if reasons else ""
