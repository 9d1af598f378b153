"""The checks at the end of a killed job, as pure functions over plain data.

Each check returns one sentence per problem, which names the rollout, row, call or folder.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import pairwise

from attrs import field, frozen

from tests.assembled.events import Effect


@frozen
class Finish:
    """The result that /run returned for a rollout that the trainer counts as finished.

    The rollout's name is also the key of its training row, so a repeat overwrites that row.
    """

    rollout: str
    turns: int
    token: str  # the token of its last effect


@frozen(kw_only=True)
class Evidence:
    """The input of the audit.

    Attributes:
        drawn: Every rollout that the loader produced.
        finished: One entry for each finish that the trainer counted.
        rows: The keys still in the data plane's `train` partition.
        trained: The row keys of each durable training step.
        effects: The effect log, in order.
        folders: The names directly below the snapshot root.
        capture: The keys in the data plane's `capture` partition.
        capture_named: The capture keys that a journal or the ledger references.
        dropped: The rollouts that were dropped for a recorded reason.
        saved_by: For each start of the job, the Gym servers that wrote its newest snapshot, or None
            without `restore_onto`.
    """

    drawn: tuple[str, ...]
    finished: tuple[Finish, ...]
    rows: tuple[str, ...]
    trained: Mapping[int, tuple[str, ...]]
    effects: tuple[Effect, ...]
    folders: tuple[str, ...]
    capture: tuple[str, ...] = ()
    capture_named: tuple[str, ...] = ()
    dropped: tuple[str, ...] = ()
    saved_by: tuple[tuple[str, ...], ...] | None = None


@frozen
class Figures:
    """The job's totals. Turns and effects count tool calls, but not the seeding of a session.

    Attributes:
        turns_redone: Turns that were lost to a crash and played again.
        turns_redone_from_prompt: What `turns_redone` would be if every rollout that a restore
            continued had started over instead.
    """

    rollouts: int = 0
    turns_finished: int = 0
    turns_redone: int = 0
    turns_redone_from_prompt: int = 0
    effects_applied: int = 0
    effects_surviving: int = 0


@frozen
class Audit:
    """The audit's result."""

    problems: tuple[str, ...]
    figures: Figures = field(factory=Figures)


def audit(evidence: Evidence) -> Audit:
    """Run all checks, and list the most serious problems first."""
    problems = [
        *rollouts(evidence.drawn, evidence.finished, evidence.dropped),
        *training_rows(evidence.finished, evidence.rows, evidence.trained),
        *capture_rows(evidence.capture, evidence.capture_named),
        *tool_calls(evidence.finished, evidence.effects),
        *leftovers(evidence.folders),
        *moving(evidence.saved_by),
    ]
    return Audit(tuple(problems), figures(evidence.finished, evidence.effects))


def rollouts(
    drawn: Iterable[str], finished: Iterable[Finish], dropped: Iterable[str] = ()
) -> list[str]:
    """Check that each rollout started once and ended once, and return a message per problem.

    `drawn` has the ids of started rollouts. A rollout ends by being `finished` or `dropped`.
    """
    draws, ends = Counter(drawn), Counter(finish.rollout for finish in finished)
    ends.update(dropped)
    return [
        *(f"rollout {name} was drawn {n} times" for name, n in draws.items() if n > 1),
        *(f"rollout {name} is lost: drawn, never finished" for name in draws if not ends[name]),
        *(f"rollout {name} is doubled: it ended {n} times" for name, n in ends.items() if n > 1),
        *(f"rollout {name} finished, but was never drawn" for name in ends if not draws[name]),
    ]


def training_rows(
    finished: Iterable[Finish], rows: Iterable[str], trained: Mapping[int, tuple[str, ...]]
) -> list[str]:
    """Check that each finished rollout has exactly one training row, and no other rows exist.

    `rows` has the keys of the rows that are still stored. `trained` maps each checkpointed training
    step to the keys that it used. Returns a message for each problem.
    """
    places: dict[str, list[str]] = {}
    for key in rows:
        places.setdefault(key, []).append("in the data plane")
    for step, keys in trained.items():
        for key in keys:
            places.setdefault(key, []).append(f"in train step {step}")
    named = {finish.rollout for finish in finished}
    missing, strays = sorted(named - set(places)), sorted(set(places) - named)
    return [
        *(f"training row {key} is missing: its rollout finished" for key in missing),
        *(f"training row {key} is a stray: no ledger names it" for key in strays),
        *(
            f"training row {key} is doubled: {' and '.join(where)}"
            for key, where in places.items()
            if len(where) > 1
        ),
    ]


def capture_rows(present: Iterable[str], named: Iterable[str]) -> list[str]:
    """Report leaked token records of model calls, which are stored but belong to no rollout.

    `present` has the stored keys, and `named` the keys that rollouts refer to.
    """
    strays = sorted(set(present) - set(named))
    return [f"capture row {key} is a stray: no journal and no ledger names it" for key in strays]


def tool_calls(finished: Iterable[Finish], effects: Iterable[Effect]) -> list[str]:
    """Report each finished rollout whose logged tool calls are not exactly one per turn."""
    by_token = {effect.token: effect for effect in effects}
    return [problem for finish in finished for problem in _history(finish, by_token)]


def leftovers(folders: Iterable[str]) -> list[str]:
    """Report each of these snapshot folder names that was left unpublished or half deleted."""
    return [
        *(f"folder {name} was left unpublished" for name in folders if name.startswith("tmp_")),
        *(f"folder {name} is trash left behind" for name in folders if name.startswith("trash_")),
    ]


def moving(saved_by: Iterable[tuple[str, ...]] | None) -> list[str]:
    """Report each restart of the job that used the same servers as before, despite `restore_onto`.

    `saved_by` has the server names for each start of the job, or is None to skip the check.
    """
    return [
        f"start {life} used the same Gym servers as the previous start: {', '.join(after)}"
        for life, (before, after) in enumerate(pairwise(saved_by or ()), start=2)
        if before == after
    ]


def chain(token: str, by_token: Mapping[str, Effect]) -> tuple[list[Effect], str]:
    """Return a session's logged tool calls, oldest first, up to the one with the id `token`.

    Each call names its predecessor's id. Also returns the id at which these links break, or "" if
    they lead back to the session's first call, as they should.
    """
    walked: list[Effect] = []
    # The length check stops at a cycle, which only a damaged log can contain.
    while token and len(walked) <= len(by_token):
        effect = by_token.get(token)
        if effect is None:
            return walked[::-1], token
        walked.append(effect)
        token = effect.parent
    return walked[::-1], token


def figures(finished: Iterable[Finish], effects: Iterable[Effect]) -> Figures:
    """Compute the job's totals from the results and the log of tool calls."""
    ends, log = tuple(finished), tuple(effects)
    by_token = {effect.token: effect for effect in log}
    alive = {effect.token for end in ends for effect in chain(end.token, by_token)[0]}
    steps = [effect for effect in log if effect.kind == "step"]
    surviving = sum(effect.token in alive for effect in steps)
    redone = len(steps) - surviving
    return Figures(
        rollouts=len(ends),
        turns_finished=sum(end.turns for end in ends),
        turns_redone=redone,
        turns_redone_from_prompt=redone + _turns_kept(log),
        effects_applied=len(steps),
        effects_surviving=surviving,
    )


def _turns_kept(log: Iterable[Effect]) -> int:
    """Count the turns that restored rollouts did not have to play again.

    If a rollout's first tool call after a restore is for turn t, then t - 1 turns were kept. A
    rollout that restarted from scratch kept none.
    """
    seen: set[tuple[str, str]] = set()
    kept = 0
    for effect in log:
        if (run := (effect.rollout, effect.run)) not in seen:
            seen.add(run)
            kept += max(0, effect.turn - 1)
    return kept


def _history(finish: Finish, by_token: Mapping[str, Effect]) -> list[str]:
    """Return the problems in one rollout's logged tool calls, such as a repeated call."""
    walked, unknown = chain(finish.token, by_token)
    if unknown or not walked:
        where = f"token {unknown!r}" if unknown else "its final token"
        return [f"rollout {finish.rollout}: {where} is not in the effect log"]
    steps = [effect for effect in walked if effect.kind == "step"]
    calls = Counter(effect.request for effect in walked)
    foreign = {effect.rollout for effect in walked} - {finish.rollout}
    problems = [f"call {call} was applied {n} times" for call, n in calls.items() if n > 1]
    if len(steps) != finish.turns:
        problems.append(f"{len(steps)} tool effects survive for {finish.turns} turns")
    if any(after.turn != before.turn + 1 for before, after in pairwise(walked)):
        problems.append(f"its turns are not in order: {[effect.turn for effect in walked]}")
    if walked[0].kind != "seed":
        problems.append(f"its history begins with turn {walked[0].turn}, not with a seed")
    problems += [f"its history contains an effect of {name}" for name in sorted(foreign)]
    return [f"rollout {finish.rollout}: {problem}" for problem in problems]
