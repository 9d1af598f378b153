"""Starts a group over in new sessions, with each member's seed and its logged model replies.

A start from nothing would be a second chance for exactly those rollouts that a crash has hit.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from attrs import evolve

from quiesce.jobs.playing.logged_journals import LoggedJournals
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.costs import capture_keys, count_tokens
from quiesce.participants.controller.ledger import LedgerEntry, MutationPermit
from quiesce.participants.controller.training_rows import keys_by_rollout
from quiesce.participants.data_plane.packed import put_packed, with_packed_lists
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN
from quiesce.participants.gym.protocol import wire
from quiesce.participants.histories.history import History
from quiesce.storage.journal.journal import STEP, Entry, Journal, Record, as_unused
from quiesce.storage.journal.saved_calls import is_model_call, is_user_step
from quiesce.storage.journal.unrecorded import NEW_SESSIONS
from quiesce.storage.journal.values import task_digest
from quiesce.storage.upgrade.records import DOUBT_MARKS

ReadHistory = Callable[[LedgerEntry], Awaitable[History | None]]


async def start_over_with_replies(
    rl: RlController,
    journals: LoggedJournals,
    permit: MutationPermit,
    rollout_ids: Sequence[str],
    reason: str,
    *,
    blamed: str,
    history_of: ReadHistory,
) -> None:
    """Give these rollouts their next run, even if they have finished.

    One whose replies cannot be reused starts from nothing.

    Args:
        blamed: The rollout for which this counts towards `max_start_overs`, or "".
        history_of: Returns a rollout's journal, with its token rows if it has finished.
    """

    def begun() -> list[LedgerEntry]:
        entries = filter(None, map(rl.ledger.get, rollout_ids))
        return [it for it in entries if not (it.starts_fresh or it.is_closed)]

    while True:  # A member may finish, or move to another worker, while its journal is read.
        members = begun()
        journals_by_id = {
            it.rollout_id: await _log_next_run(rl, journals, it, await history_of(it))
            for it in members
        }
        rows = keys_by_rollout(await capture_keys(rl.plane), journals_by_id)
        if list(map(_progress_of, members)) == list(map(_progress_of, begun())):
            break
    lost: list[tuple[str, set[str]]] = []
    for entry in members:
        name = entry.rollout_id
        rl.replay.remove(entry.group)
        if (journal := journals_by_id[name]) is None:
            keys = set(rows[name]).difference(entry.rows)
            lost.append((rl.cause_to_count(name, reason, len(keys)), keys))
            rl.ledger.restart_member(permit, name, reason, rows[name], counted=name == blamed)
        else:
            rl.costs.count("start_overs", rl.cause_to_count(name, reason))
            rl.ledger.run_again(permit, name, reason, journal.rows(), counted=name == blamed)
            if entry.needs_row:
                rl.costs.ended_turns -= len(journal.rows())
    await rl.plane.clear(TRAIN, [entry.row_key for entry in members if entry.row_key])
    for cause, keys in lost:
        rl.costs.started_over(cause, len(keys), await count_tokens(rl.plane, keys))


def _progress_of(entry: LedgerEntry) -> tuple[str, int, bool]:
    return entry.rollout_id, entry.attempt_index, entry.unfinished


async def _log_next_run(
    rl: RlController, journals: LoggedJournals, entry: LedgerEntry, history: History | None
) -> Journal | None:
    """Log and return the journal of a rollout's next run, or None if no replies can be reused."""
    if history is None or history.task is None or not _can_run_again(history.journal):
        return None
    journal = Journal(_with_only_replies(history.journal))
    if entry.needs_row:  # Its training row has replaced the rows of its calls.
        if not history.rows.keys() >= set(journal.rows()):
            return None
        calls = {key: with_packed_lists(history.rows[key]) for key in journal.rows()}
        await put_packed(rl.plane, CAPTURE, calls, {})
    run = wire.RunId(rl.incarnation, entry.attempt_index + 1)
    await journals.write(entry, run, task_digest(history.task), journal)
    return journal


def _can_run_again(record: Record) -> bool:
    """Return False for a fork, and for a sandbox, which would continue from its save point."""
    has_terminal = any(entry.server == wire.TERMINAL for entry in record.entries)
    return record.kind == "loop" and not (record.forks or has_terminal)


def _with_only_replies(record: Record) -> Record:
    """Return the journal from which the agent makes all its steps and tool calls again."""

    def is_made_again(entry: Entry) -> bool:
        return is_user_step(entry) if entry.server == STEP else not is_model_call(entry)

    return evolve(
        record,
        entries=tuple(as_unused(it) if is_made_again(it) else it for it in record.entries),
        resumptions=tuple(it for it in record.resumptions if it.kind not in DOUBT_MARKS),
        unrecorded=tuple(dict.fromkeys((*record.unrecorded, NEW_SESSIONS))),
    )
