"""The checks for coding agents, in addition to quiesce.demo.audit, as pure functions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from attrs import evolve, frozen

from quiesce.demo import audit as of_all
from quiesce.demo.audit import Audit, Evidence, Finish
from quiesce.demo.effects import Effect


@frozen
class Call:
    """A call that reached the model. `life` is the index of the job's start that made it."""

    rollout: str
    life: int
    turn: int


@frozen
class Resumed:
    """How many of a program's calls and commands the snapshot restored in start `life` held."""

    rollout: str
    life: int
    calls: int
    commands: int

    @property
    def turns(self) -> int:
        """The completed turns. A later call proves that a command ended, even if unrecorded."""
        return max(self.commands, self.calls - 1)


@frozen(kw_only=True)
class ProgramEvidence:
    """The additional input of the audit of coding agents.

    Attributes:
        calls: The model calls, in the order of the model's log.
        chained: How many calls of each training row form one prefix chain.
        folders: The sandbox folders that remain after the last rollout.
        processes: The sandbox processes that remain after the last rollout.
    """

    crashes: int
    calls: Sequence[Call]
    resumed: Sequence[Resumed]
    rewards: Mapping[str, float]
    chained: Mapping[str, int]
    folders: Sequence[str] = ()
    processes: Sequence[int] = ()


def audit(evidence: Evidence, more: ProgramEvidence) -> Audit:
    """Run the common checks and those for coding agents, and return the combined result."""
    common = of_all.audit(evidence)
    # Skip rollouts whose row is missing, which the common audit has already reported.
    finished = [finish for finish in evidence.finished if finish.token]
    red = [finish.rollout for finish in finished if more.rewards[finish.rollout] != 1]
    problems = (
        *common.problems,
        *(f"rollout {name}: its tests fail" for name in red),
        *saved_turns(more.resumed, evidence.effects, more.calls),
        *token_histories(finished, more.chained),
        *(f"the scratch folder {path} was left behind" for path in more.folders),
        *(f"process {pid} of a sandbox still runs" for pid in more.processes),
    )
    redone = calls_redone(evidence.drawn, more.calls, more.crashes)
    return evolve(common, problems=problems, calls_redone=redone)


def saved_turns(
    resumed: Iterable[Resumed], effects: Sequence[Effect], calls: Iterable[Call]
) -> list[str]:
    """Check that no saved command or model call was repeated after the restore.

    Only the first such command and call of each program are reported.
    """
    saved = {(one.rollout, one.life): one for one in resumed}
    ran, commands, asked = Counter[tuple[str, int]](), dict[str, str](), dict[str, str]()
    for effect in effects:
        rollout, turn = effect.rollout, effect.turn
        ran[rollout, turn] += 1
        held = saved.get((rollout, int(effect.run.partition(".")[0])))
        if held and 0 < turn <= held.turns:
            what = f"the command of saved turn {turn} was applied {ran[rollout, turn]} times"
            commands.setdefault(rollout, what)
    for call in calls:
        if (held := saved.get((call.rollout, call.life))) and call.turn <= held.calls:
            asked.setdefault(call.rollout, f"saved call {call.turn} went to the model again")
    return [f"rollout {name}: {what}" for name, what in sorted([*commands.items(), *asked.items()])]


def token_histories(finished: Iterable[Finish], chained: Mapping[str, int]) -> list[str]:
    """Check that each rollout's calls form one prefix chain.

    An agent makes one call per command, and one more for its final message.
    """
    return [
        f"rollout {finish.rollout}: {calls} of its {finish.turns + 1} calls form one prefix chain"
        for finish in finished
        if (calls := chained.get(finish.rollout, 0)) != finish.turns + 1
    ]


def calls_redone(
    rollouts: Iterable[str], calls: Iterable[Call], crashes: int
) -> dict[str, list[int]]:
    """Count, per rollout and kill, the model calls that were repeated after that kill."""
    redone = {rollout: [0] * crashes for rollout in rollouts}
    asked_in: dict[tuple[str, int], int] = {}
    for call in calls:
        if (life := asked_in.get((call.rollout, call.turn), call.life)) < call.life:
            redone[call.rollout][life] += 1
        asked_in[call.rollout, call.turn] = call.life
    return redone
