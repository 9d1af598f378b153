"""The finished rollouts that a job returns to the trainer."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from itertools import chain
from typing import Any

from attrs import define, evolve, field, frozen

from quiesce.models.sampling import Sampling
from quiesce.participants.controller import training_rows
from quiesce.participants.controller.ledger import MASKED
from quiesce.participants.controller.trajectory import Trajectory, trajectories
from quiesce.participants.data_plane.packed import PackedRow, unpack_row
from quiesce.participants.data_plane.plane import Row
from quiesce.participants.gym.protocol.ends import LEFT_OUT, LOST, RESULT_ENDS, is_left_out
from quiesce.participants.gym.protocol.wire import RunReply
from quiesce.storage.journal.values import (
    EncodedTask,
    decode_result,
    decode_task,
    plain_task,
    without_pickle,
)
from quiesce.storage.upgrade import upgraded
from quiesce.util.errors import BadValue
from quiesce.util.logs import logger

log = logger("quiesce.job")


@define
class FailedReward:
    """The reward of a job's failed rollouts.

    Attributes:
        chosen: The trainer's `failed_reward`, if it has set one.
        lowest: The lowest reward that an agent has returned, or 0.
    """

    chosen: float | None = None
    lowest: float = 0.0

    @property
    def value(self) -> float | None:
        """The reward, or None if 0 would rank a failure above a result."""
        if self.chosen is not None:
            return self.chosen
        return 0.0 if self.lowest >= 0 else None

    def note(self, reward: float) -> None:
        self.lowest = min(self.lowest, reward)


@frozen
class Rollout:
    """One rollout that has ended. `end` says whether it has a result.

    Attributes:
        id: Such as "p7_g2". `quiesce rollout` and `Job.fork` take it.
        task: The task that it played.
        result: What the agent returned.
        packed_row: Its training row in the compact form that quiesce keeps. Do not change it.
    """

    id: str
    task: Mapping[str, Any] = field(repr=False)
    result: Any = field(repr=False, eq=False)  # The row has it too, and arrays do not compare.
    packed_row: PackedRow = field(repr=False, alias="row", eq=unpack_row)
    _failed_reward: FailedReward = field(factory=FailedReward, repr=False, eq=False)

    # Build a rollout from its packed training row and the task that it played.
    @classmethod
    def of(
        cls, row: Row, task: Mapping[str, Any], failed_reward: FailedReward | None = None
    ) -> Rollout:
        row = dict(upgraded("rollout row", row))
        failed_reward = failed_reward or FailedReward()
        failed_reward.note(row.get("reward", 0.0))
        result = decode_result(json.loads(row["result"]), row.get(training_rows.PICKLE, ""))
        return cls(row["rollout"], task, result, row, failed_reward)

    @cached_property
    def row(self) -> dict[str, Any]:
        """Its training row as plain lists, with the columns that docs/reference/rows.md lists.

        It holds every call's whole prompt, so prefer `trajectories` or a batch for long rollouts.
        """
        return unpack_row(self.packed_row)

    @property
    def reward(self) -> float:
        """The number that the agent returned, or the `reward` in its result.

        A failed rollout has the job's `failed_reward`, which is 0 by default.

        Raises:
            ValueError: The agent returned neither. Or the rollout has failed, no `failed_reward`
                was chosen, and a rollout of the job has earned less than 0.
        """
        if self.end == LOST:
            raise ValueError(f"{self.id} has no sample, and so no reward. {self.error}")
        if self.error is not None:
            if (reward := self._failed_reward.value) is None:
                raise ValueError(
                    f"{self.id} has failed with {self.error!r}. A reward of 0 would rank it above "
                    f"a rollout that earned {self._failed_reward.lowest:g}. Choose the reward of a "
                    "failure with Job(failed_reward=...)."
                )
            return reward
        if "reward" not in self.packed_row:
            raise ValueError(
                f"{self.id} has no reward. Have the agent return a number, or a dict with 'reward'."
            )
        return float(self.packed_row["reward"])

    @property
    def end(self) -> str:
        """How it ended. Every end but "result" is a failure.

        The agent's own failures are "agent_error", "timeout", "max_turns", "crash" and
        "bad_result". After "task_error" a server has refused its request or its image.
        """
        return str(self.packed_row.get("end", "result"))

    @property
    def error(self) -> str | None:
        """Why it has failed, or None if it has a result."""
        return None if self.end in RESULT_ENDS else str(self.packed_row["error"])

    @property
    def attempts(self) -> int:
        """How often it began from its task. Crashes and outages interrupt long rollouts more."""
        return int(self.packed_row.get("attempts", 1))

    @property
    def resampled(self) -> int:
        """How many of its attempts were discarded because the agent itself had failed."""
        return int(self.packed_row.get("resampled", 0))

    @property
    def turns(self) -> int:
        """The number of its model calls."""
        return int(self.packed_row["turns"])

    @property
    def trajectories(self) -> list[Trajectory]:
        """Its token sequences, with masks, logprobs and weight versions. Most rollouts have one."""
        return trajectories(self.packed_row)

    @property
    def sampling(self) -> list[Sampling]:
        """The sampling parameters of each model call, as far as they are known."""
        column = self.packed_row.get("sampling")
        return list(json.loads(column)) if column else [{} for _ in range(self.turns)]

    @property
    def rolled_back(self) -> bool:
        """Whether some of its turns were sampled from weights that a crash has lost."""
        return any(self.packed_row.get("rolled_back", ()))

    @property
    def ran_again(self) -> bool:
        """Whether its agent ran again from the top after a crash, on its saved replies."""
        return bool(self.packed_row.get("ran_again_at"))

    @property
    def repeated_effects(self) -> bool:
        """Whether it may have run a command or written a file twice, as a plain restart does."""
        return bool(self.packed_row.get("repeated_effects_at"))

    @property
    def regenerated(self) -> bool:
        """Whether an interrupted reply was repeated, which favors short replies."""
        return bool(self.packed_row.get("regenerated_at"))

    @property
    def server_error(self) -> bool:
        """Whether its agent got a server's error or a client's timeout. Its result still counts."""
        return bool(self.packed_row.get("server_error_at"))

    @property
    def uncertain_turns(self) -> bool:
        """Whether it may lack a model call, or have a reply that its agent did not use."""
        return bool(self.packed_row.get("uncertain_turns_at"))

    @property
    def uncertain_times(self) -> bool:
        """Whether a crash or a pause may have changed a time that it measured, or waited for."""
        return bool(self.packed_row.get("uncertain_times_at"))

    @property
    def uncertain_session(self) -> bool:
        """Whether its session on a server may have expired in a crash, or be the lost run's."""
        return bool(self.packed_row.get("uncertain_session_at"))

    @property
    def clock_lag_s(self) -> int:
        """How far its date was behind the true one at its end, as in a fork or a rescoring."""
        return int(self.packed_row.get("clock_lag_s", 0))

    @property
    def doubtful(self) -> bool:
        """Whether its tokens or its reward may be wrong. Leave such a rollout out of a batch."""
        return self.uncertain_turns or self.uncertain_times or self.uncertain_session


Group = list[Rollout]


def without_left_out(groups: Iterable[Group]) -> list[Group]:
    """Return the groups as a trainer gets them, without the rollouts that their agent left out.

    A group that becomes empty stays, so that each group remains in the place of its task.
    """
    return [[rollout for rollout in group if rollout.end != LEFT_OUT] for group in groups]


def as_played(given: Mapping[str, Any], sent: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the task that was sent, which is the trainer's own unless that was edited since."""
    with contextlib.suppress(BadValue):
        is_same = json.dumps(plain_task(given)) == json.dumps(without_pickle(sent))
        if is_same and type(given) is not EncodedTask:
            return given
    return decode_task(sent)


def groups_of(
    rows: Sequence[Row], tasks: Mapping[str, Mapping[str, Any]], failed_reward: FailedReward
) -> list[Group]:
    """Turn training rows into a list of rollouts for each prompt, omitting those lost to outages.

    `tasks` maps a row's `group` to its task.
    """
    groups: dict[str, Group] = {}
    for row in rows:
        if MASKED not in row and row.get("end") != LOST:
            rollout = Rollout.of(row, tasks[row["group"]], failed_reward)
            groups.setdefault(row["group"], []).append(rollout)
    finished = [rollout for rollout in chain(*groups.values()) if rollout.end == "result"]
    if finished and not any(rollout.packed_row.get("turns", 1) for rollout in finished):
        log.warning(
            "The rollouts of a step have finished, but no model call was recorded, so there are "
            "no tokens to train on. Check that the agent calls the URL given as Job(model=...), "
            "with an HTTP client that is written in Python, and not from a step or another process."
        )
    return list(groups.values())


@training_rows.only_joins_calls
def assemble(calls: Sequence[Row], reply: RunReply) -> dict[str, Any]:
    """Build a rollout's training row from its model calls and the agent's result in `reply`.

    The row has no reward if the agent returned none, since a trainer may score whole groups itself.
    """
    if reply.error is not None:
        reply = evolve(reply, result=None)
    lag = {"clock_lag_s": reply.clock_lag_s}
    if has_reward(reply.result):
        return training_rows.assemble(calls, reply) | lag
    row = training_rows.assemble(calls, evolve(reply, result={"reward": 0.0}))
    del row["reward"]
    return row | lag | training_rows.result_columns(reply)


def has_reward(result: object) -> bool:
    """Return whether an agent's result is a mapping with a "reward" that is not left out."""
    return isinstance(result, Mapping) and "reward" in result and not is_left_out(result)
