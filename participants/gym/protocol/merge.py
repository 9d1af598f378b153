"""Pure functions that combine the reports of several Gym servers.

Throughout, `out` maps each rollout that is left out, and so starts over, to the reason.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, compress
from operator import attrgetter, ne
from typing import Any, cast

from attrs import evolve, field, frozen

from quiesce.fsm.ports.outcome import left_out
from quiesce.fsm.ports.store import Fence, FileEntry
from quiesce.participants.gym.protocol import deltas, forecast, placement, wire
from quiesce.participants.gym.protocol.recovery import Outlook
from quiesce.util import strict

_NAME = attrgetter("rollout_id")
_RECOVERABLE = (wire.REVISION_MISMATCH, wire.LINEAGE_LOST)
MAX_NAMES = 100  # the most names that one message lists

Reports = Mapping[str, wire.Report]


@frozen
class SavedFacts:
    """What a snapshot's manifest records about the Gym servers' saved state.

    Attributes:
        restarts: The rollouts that start over, with the reason for each.
        ledgers: Whether its policy servers saved a ledger of their calls.
        recover: The rollouts that continue as recovered runs.
        displaced: The services whose rollouts may be saved on a replica other than their home (L8).
        carried: The age in seconds of each part that 0.4.0 has linked from an earlier snapshot.
    """

    restarts: dict[str, str] = field(factory=dict)
    ledgers: bool = False
    recover: tuple[str, ...] = ()
    displaced: tuple[str, ...] = ()
    carried: dict[str, float] = field(factory=dict)

    @classmethod
    def read(cls, facts: Mapping[str, Mapping[str, Any]], files: Iterable[FileEntry]) -> SavedFacts:
        """Parse the manifest's facts, by participant. Raises ValueError if they are malformed."""
        ours = facts.get("gym", {})
        fields = {
            key: ours[key] for key in ("restarts", "recover", "displaced", "carried") if key in ours
        }
        fields["ledgers"] = placement.has_ledger(files)
        read = strict.read(cls, fields, "manifest.json, facts of gym")
        return evolve(read, restarts=left_out(facts))


def join_names(names: Iterable[str]) -> str:
    """Join at most MAX_NAMES names for a message, and say how many more there are."""
    listed = sorted(set(names))
    more = f" and {len(listed) - MAX_NAMES} more" if len(listed) > MAX_NAMES else ""
    return ", ".join(listed[:MAX_NAMES]) + more


def continuations(reports: Reports) -> tuple[wire.Continuation, ...]:
    """Return the saved position of each unfinished rollout, unless two agents claim it."""
    lines: Iterator[wire.Continuation] = chain.from_iterable(
        report.continuations for report in reports.values()
    )
    if duplicates := _claimed_twice(reports):
        lines = (line for line in lines if line.rollout_id not in duplicates)
    return tuple(lines)


def restarts(reports: Reports) -> dict[str, str]:
    """Return the rollouts that start over according to any report, with the reason for each."""
    reasons = dict.fromkeys(_claimed_twice(reports), wire.TWO_OWNERS)
    for report in reports.values():
        reasons |= {restart.rollout_id: restart.reason for restart in report.restarts}
    return reasons


def drop_false_lineage_lost(policies: Reports) -> dict[str, wire.Report]:
    """Return the policy servers' reports without false claims that model calls were lost.

    Every policy server is asked about every rollout, and reports those that it does not know as
    lost. Such a claim is false if another policy server has the rollout's calls.
    """
    if not any(report.restarts for report in policies.values()):
        return dict(policies)
    known = {rollout for report in policies.values() for rollout in report.rows}

    def applies(restart: wire.Restart) -> bool:
        """Return False if the reason is a lost history that some policy server still has."""
        return restart.reason != wire.LINEAGE_LOST or restart.rollout_id not in known

    return {
        name: evolve(report, restarts=tuple(filter(applies, report.restarts)))
        for name, report in policies.items()
    }


def _claimed_twice(reports: Reports) -> set[str]:
    """Return the rollouts that more than one agent server claims."""
    both = ((*report.continuations, *report.finished) for report in reports.values())
    holders = [set(map(_NAME, lines)) for lines in both if lines]
    seen = set[str]().union(*holders)
    if len(seen) == sum(map(len, holders)):
        return set()  # the fast path for the usual case
    counts = Counter(chain.from_iterable(holders))
    return {name for name, count in counts.items() if count > 1}


def _on_two_replicas(reports: Reports) -> set[str]:
    """Return the rollouts whose session or model calls are on two replicas, as after failover."""
    duplicates = set[str]()
    for replicas in placement.services(reports).values():
        seen = set[str]()
        for report in map(reports.__getitem__, replicas if len(replicas) > 1 else ()):
            held = report.revisions or report.rows
            duplicates |= seen & held.keys()
            seen.update(held)
    return duplicates


def _contradictions(
    reports: Reports, out: Mapping[str, str], *, ledgers: bool
) -> dict[str, dict[str, str]]:
    """Return the rollouts on which servers disagree, as {reason code: {rollout: explanation}}.

    A save leaves them out (S13), and a restore refuses them (R2). Rollouts in `out` are already
    left out, and are skipped. `ledgers` says whether the policy servers list their model calls; if
    not, only tool sessions are checked.
    """
    return {
        wire.REVISION_MISMATCH: revision_mismatches(reports, out),
        wire.LINEAGE_LOST: lost_calls(reports, out) if ledgers else {},
    }


def revision_mismatches(reports: Reports, out: Mapping[str, str]) -> dict[str, str]:
    """Return an error text by rollout, where its tool session was saved in another state.

    A session's revision counts its changes. It must be the one that the agent last saw, or the next
    one, whose response the session has recorded (H24). Rollouts in `out` are left out of the
    snapshot, and are skipped.
    """
    saved = _revisions(reports)
    # The session of a run that goes back may be ahead by a call that the run will not repeat.
    ahead = 0 if _is_aligning(reports) else 1
    return {
        line.rollout_id: (
            f"needs revision {revision} of its session in {service!r}, but the saved revision is "
            f"{found}"
        )
        for line in continuations(reports)
        for service, revision in line.resource_state_revisions.items()
        if (found := saved.get(service, {}).get(line.rollout_id))
        not in (revision, revision + ahead)
        and line.rollout_id not in out
    }


def _is_aligning(reports: Reports) -> bool:
    """Return whether a server has saved a rollout whose sessions have yet to be rebuilt."""
    return any(report.runs_aligning for report in reports.values())


def lost_calls(reports: Reports, out: Mapping[str, str]) -> dict[str, str]:
    """Return an error text for each rollout whose last model call no policy server saved.

    Rollouts in `out` are left out of the snapshot, and are skipped.
    """
    # Skip the agents' reports, which list the rows that they need and not rows that exist.
    known = rows({name: report for name, report in reports.items() if not report.continuations}, {})
    none = ("",)
    return {
        line.rollout_id: f"was saved after {last}, which no policy server has"
        for line in continuations(reports)
        if (last := line.last_committed_model_call_id)
        # Try the last key first. It nearly always matches, and this runs thousands of times in the
        # pause.
        and (keys := known.get(line.rollout_id) or none)[-1] != f"{line.capture_key}/{last}"
        and not any(key.endswith(f"/{last}") for key in keys)
        and line.rollout_id not in out
    }


def _format_problems(problems: Mapping[str, str]) -> str:
    """Format each rollout's problem for an error message."""
    return join_names(f"{rollout} {why}" for rollout, why in problems.items())


def _revisions(reports: Reports) -> dict[str, dict[str, int]]:
    """Return the saved session revisions by service, then by rollout."""
    found: dict[str, dict[str, int]] = {}
    for name, report in reports.items():
        if report.revisions:
            found.setdefault(placement.service_of(name), {}).update(report.revisions)
    return found


def blockers(reports: Reports) -> str:
    """Describe what each server is waiting for, or return "" if all are quiet."""
    waiting = {name: report for name, report in reports.items() if not report.quiet}
    return "; ".join(
        f"{name} waits for {report.blocker_count}: {', '.join(report.blockers[:MAX_NAMES])}"
        for name, report in waiting.items()
    )


def waited_for(reports: Reports) -> list[str]:
    """Return "server: work" for the first few calls or rollouts that a save is waiting for."""
    names = [
        f"{name}: {blocker}" for name, report in reports.items() for blocker in report.blockers
    ]
    return names[:MAX_NAMES]


def commit_facts(reports: Reports, outlooks: Sequence[Outlook] = ()) -> dict[str, Any]:
    """Merge the servers' reports of a save into the summary that the manifest records.

    Keys that start with "_" are only for later steps of the same save.
    """
    out = dict.fromkeys(_on_two_replicas(reports), wire.TWO_OWNERS) | restarts(reports)
    ledgers = _has_ledgers(reports)
    for code, rollouts in _contradictions(reports, out, ledgers=ledgers).items():
        out |= dict.fromkeys(rollouts, code)
    recover = _recoverable(reports, out)
    for name in recover:
        del out[name]
    displaced = sorted(set[str]().union(*(outlook.displaced for outlook in outlooks)))
    return {
        **token_facts(reports.values()),
        **({"recover": recover} if recover else {}),
        **({"displaced": displaced} if displaced else {}),
        "_losses": any(outlook.losses for outlook in outlooks),
        "_runs": _runs(reports),
        **forecast.facts(report.counts for report in reports.values()),
        **_totals(reports, out),
        "restarts": out,
        "servers": sorted(reports),
        "_rows": rows(reports, out),
    }


def _has_ledgers(reports: Reports) -> bool:
    ledgers = placement.has_ledger(file for report in reports.values() for file in report.files)
    return ledgers or any(report.has_ledger for report in reports.values())


def _totals(reports: Reports, out: Mapping[str, str]) -> dict[str, int]:
    return {
        "continuations": _count_saved(out, (report.continuations for report in reports.values())),
        "finished": _count_saved(out, (report.finished for report in reports.values())),
        "sessions": sum(len(report.revisions) for report in reports.values()),
    }


class CommitMerger:
    """Computes `commit_facts`, but checks only the rollouts that changed since the last save.

    Each check concerns one rollout, so it still holds if that rollout's entries are the same. After
    any irregularity, all rollouts are checked.
    """

    def __init__(self) -> None:
        # It is replaced as a whole, because the thread of an aborted save may still be running.
        self._last: tuple[Reports, dict[str, Any]] | None = None

    def facts(self, reports: Reports, outlooks: Sequence[Outlook] = ()) -> dict[str, Any]:
        last = self._last
        facts = (last and _updated(*last, reports, outlooks)) or commit_facts(reports, outlooks)
        self._last = (dict(reports), facts) if _is_regular(reports, facts) else None
        return dict(facts)


def _is_regular(reports: Reports, facts: Mapping[str, Any]) -> bool:
    return not (any(map(facts.get, ("restarts", "recover"))) or _is_aligning(reports))


def _updated(
    before: Reports, known: Mapping[str, Any], reports: Reports, outlooks: Sequence[Outlook]
) -> dict[str, Any] | None:
    """Return the facts of `reports`, given the `known` ones of `before`, or None if in doubt."""
    if [*before] != [*reports] or _has_ledgers(before) != _has_ledgers(reports):
        return None
    names = dict.fromkeys(
        chain.from_iterable(map(deltas.changed_rollouts, before.values(), reports.values()))
    )
    if 2 * len(names) > len(known["_runs"]):
        return None
    narrowed = {server: deltas.only(names, report) for server, report in reports.items()}
    facts = commit_facts(narrowed, outlooks)
    if not _is_regular(reports, facts):
        return None
    for key in ("_runs", "_rows"):
        gone = names.keys() - facts[key].keys()
        facts[key] = known[key] | facts[key]
        for name in gone:
            facts[key].pop(name, None)
    return facts | _totals(reports, {})


def _runs(reports: Reports) -> dict[str, tuple[str, int] | None]:
    """Return the server and run of each saved rollout, and None for each that is left out."""
    saved: dict[str, tuple[str, int] | None] = {
        line.rollout_id: (name, line.attempt_index)
        for name, report in reports.items()
        for line in cast("Iterable[wire.ResultRef]", chain(report.continuations, report.finished))
    }
    lines = sum(len(report.continuations) + len(report.finished) for report in reports.values())
    # If no rollout is listed twice, only the reports that name restarts can leave one out.
    suspects = {name: it for name, it in reports.items() if it.restarts or lines > len(saved)}
    saved.update(dict.fromkeys(restarts(suspects)))
    return saved


def _recoverable(reports: Reports, out: Mapping[str, str]) -> list[str]:
    """Return the incompletely saved rollouts that need not start over.

    Their agent's record of calls was saved, so their missing state on other servers can be rebuilt.
    `out` maps each incompletely saved rollout to its reason code.
    """
    if not (lacking := {name for name, why in out.items() if why in _RECOVERABLE}):
        return []
    restarts = (restart for report in reports.values() for restart in report.restarts)
    lacking -= {restart.rollout_id for restart in restarts if restart.reason not in _RECOVERABLE}
    lacking -= _on_two_replicas(reports)
    return sorted(lacking.intersection(map(_NAME, continuations(reports))))


def _count_saved(out: Mapping[str, str], lists: Iterable[tuple[Any, ...]]) -> int:
    """Count the saved rollouts: those in the servers' `lists` that are not in `out`.

    `out` holds the rollouts left out of the snapshot, including any that two servers reported.
    """
    lines = list(chain.from_iterable(lists))
    return len(lines) - (sum(line.rollout_id in out for line in lines) if out else 0)


def restore_facts(reports: Reports, saved: SavedFacts) -> dict[str, Any]:
    """Merge the servers' reports of a restore into one summary for the trainer.

    It says which rollouts continue, have finished or start over. Raises ValueError if the servers'
    states of a rollout disagree, because it could not continue (R2).
    """
    duplicates = dict.fromkeys(
        _claimed_twice(reports) - saved.restarts.keys(), "is on two agent servers"
    )
    out = {**saved.restarts, **restarts(reports)}
    problems = dict[str, str](duplicates)
    excused = out | dict.fromkeys(saved.recover, "")
    for why in _contradictions(reports, excused, ledgers=saved.ledgers).values():
        problems |= why
    if problems:
        raise ValueError(_format_problems(problems))
    unfinished = saved_continuations(reports, out)
    results = finished(reports, out)
    return {
        "continuations": len(unfinished),
        "finished": len(results),
        "restarts": len(out),
        "servers": sorted(reports),
        **forecast.facts(report.counts for report in reports.values()),
        "_continuations": unfinished,
        "_finished": results,
        "_rows": rows(reports, out),
        "_restarts": out,
        **({"_recover": saved.recover} if saved.recover else {}),
        **({"_carried": tuple(saved.carried)} if saved.carried else {}),
    }


def saved_continuations(reports: Reports, out: Mapping[str, str]) -> dict[str, dict[str, Any]]:
    """Return the server, run and last model call of each unfinished rollout not in `out`."""
    return {
        line.rollout_id: {
            "attempt_index": line.attempt_index,
            "server": name,
            "capture_key": line.capture_key,
            "last_call": line.last_committed_model_call_id,
        }
        for name, report in reports.items()
        for line in report.continuations
        if line.rollout_id not in out
    }


def finished(reports: Reports, out: Mapping[str, str]) -> dict[str, dict[str, Any]]:
    """Return the server, run and result digest of each finished rollout not in `out`."""
    return {
        result.rollout_id: {
            "attempt_index": result.attempt_index,
            "server": name,
            "result_digest": result.result_digest,
        }
        for name, report in reports.items()
        for result in report.finished
        if result.rollout_id not in out
    }


def rows(reports: Reports, out: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
    """Return, by rollout, the keys under which its model calls' tokens are stored, in order.

    Rollouts in `out` are left out of the snapshot, and are skipped.
    """
    named: dict[str, tuple[str, ...]] = {}
    for report in reports.values():
        reported = report.rows
        # Agents and policy servers nearly always agree, so find the differences without a Python
        # loop.
        differ = compress(
            reported, map(ne, map(named.get, reported, reported.values()), reported.values())
        )
        both = {name: tuple(dict.fromkeys((*named[name], *reported[name]))) for name in differ}
        named |= reported | both
    return {name: keys for name, keys in named.items() if name not in out} if out else named


def hold_problems(reports: Reports, fence: Fence, phases: frozenset[str]) -> list[str]:
    """Return an error text for each server whose pause has not held (S4).

    Each server must still be paused for the operation with the id `fence`, be in one of `phases`,
    and have kept its state unchanged since saving it.
    """
    problems = []
    for name, report in reports.items():
        if report.fence != fence:
            problems.append(f"{name} is paused for another save or restore ({report.fence})")
        elif report.phase not in phases:
            problems.append(f"{name} is in phase {report.phase}, not {' or '.join(sorted(phases))}")
        elif report.moved:
            problems.append(f"the state of {name} has changed since it was saved")
    return problems


def token_facts(reports: Collection[wire.Report]) -> dict[str, Any]:
    """Return the manifest's counts of token mode, if it has served any call."""
    counts = {
        name: sum(report.counts.get(name, 0) for report in reports) for name in wire.TOKEN_COUNTS
    }
    return {"token_mode": counts} if any(counts.values()) else {}
