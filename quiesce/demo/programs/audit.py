"""What must hold of coding agents besides quiesce.demo.audit, as pure functions over plain data."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from attrs import evolve, frozen

from quiesce.demo import audit as of_all
from quiesce.demo.audit import Audit, Evidence, Finish
from quiesce.demo.effects import Effect


@frozen
class Call:
    """One that reached the model."""

    rollout: str
    life: int
    turn: int


@frozen
class Resumed:
    """What the snapshot that began this life held of a program."""

    rollout: str
    life: int
    calls: int
    commands: int

    @property
    def turns(self) -> int:
        """Whole ones. A later call proves that a command had ended, even without its record."""
        return max(self.commands, self.calls - 1)


@frozen(kw_only=True)
class ProgramEvidence:
    """calls: in the order of the model's log. chained: how many calls of each training row form one
    prefix chain. folders, processes: of sandboxes, after the last rollout."""

    crashes: int
    calls: Sequence[Call]
    resumed: Sequence[Resumed]
    rewards: Mapping[str, float]
    chained: Mapping[str, int]
    folders: Sequence[str] = ()
    processes: Sequence[int] = ()


def audit(evidence: Evidence, more: ProgramEvidence) -> Audit:
    common = of_all.audit(evidence)
    # Without its row nothing is known of a rollout, and the common audit has said so.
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
    """What a snapshot held is not done again in the life that it began. Names the first such
    command and call of each program."""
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
    """An agent makes one call for each command, and one for its last word."""
    return [
        f"rollout {finish.rollout}: {calls} of its {finish.turns + 1} calls form one prefix chain"
        for finish in finished
        if (calls := chained.get(finish.rollout, 0)) != finish.turns + 1
    ]


def calls_redone(
    rollouts: Iterable[str], calls: Iterable[Call], crashes: int
) -> dict[str, list[int]]:
    """For each rollout and kill: the calls before that kill that the model got again after it."""
    redone = {rollout: [0] * crashes for rollout in rollouts}
    asked_in: dict[tuple[str, int], int] = {}
    for call in calls:
        if (life := asked_in.get((call.rollout, call.turn), call.life)) < call.life:
            redone[call.rollout][life] += 1
        asked_in[call.rollout, call.turn] = call.life
    return redone
