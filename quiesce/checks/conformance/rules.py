"""The rules that the conformance suite checks, each with its clause, symptom and fix."""

from __future__ import annotations

from attrs import frozen

from quiesce.checks.differences import difference
from quiesce.util.logs import plain

SHOWN_CHARS = 300


class ConformanceFailure(AssertionError):
    """A rule was violated. The message has everything that the author needs to fix it."""

    def __str__(self) -> str:
        return plain(super().__str__(), lines=True)


@frozen
class ConformanceRule:
    """One requirement of the specifications.

    Attributes:
        clause: Its number in specs/. S is save.md, R restore.md, H hold.md and F folder.md.
        broken: The symptom of a violation.
        fix: What the author should change.
    """

    clause: str
    broken: str
    fix: str

    def must(self, holds: bool, seen: object = "") -> None:
        """Raise `ConformanceFailure` unless `holds` is true, with `seen` as its evidence."""
        if not holds:
            evidence = f"\n  seen: {seen}" if seen != "" else ""
            raise ConformanceFailure(f"{self.clause}: {self.broken}{evidence}\n  fix: {self.fix}")


def describe_difference(got: object, wanted: object) -> str:
    """Describe two states that should be equal, or their first difference if they are large."""
    text = f"{got!r}, and not {wanted!r}"
    return text if len(text) <= SHOWN_CHARS else difference(got, wanted) or text


# -- saving ------------------------------------------------------------------------------------

VISIBLE = ConformanceRule(
    "suite",
    "`observe` returns the same value before and after `work`, so the suite cannot detect changes",
    "in the test file, let `work` change something that belongs into the snapshot, and let "
    "`observe` return it",
)
REFUSED = ConformanceRule(
    "suite",
    "the engine rejects this participant as invalid",
    "correct the problem that the engine reports above",
)
NAME = ConformanceRule(
    "F5.1",
    "`name` must be a folder name and `format_version` an integer of at least 1",
    "set both on the class: letters, digits, '_', '.', '-'; raise the number when files change",
)
DESCRIBE = ConformanceRule(
    "R2",
    "`describe` changed without a change of the topology: every restore would be refused",
    "return only what must be equal at restore (counts, kinds), no addresses, pids or times",
)
ERRORS = ConformanceRule(
    "S9",
    "a hook raised an unexpected exception, which stops the trainer as a bug",
    "raise Refused(code, detail) to reject a step, Unavailable for an unreachable server, "
    "OSError or TimeoutError for I/O, SnapshotRejected in a restore",
)
VALUES = ConformanceRule(
    "S12",
    "a document, record, fact or description contains a value that JSON cannot represent",
    "convert bytes and times to strings, and sets to lists. Only dict, list, tuple, str, int, "
    "float (finite), bool and None can be stored",
)
SAVES = ConformanceRule(
    "S1",
    "a save without any fault did not end as Saved",
    "fix the hook of the step that failed; the outcome above gives the reason",
)
HARMLESS = ConformanceRule(
    "S4",
    "a save changed the state that it saved",
    "let `prepare`, `commit` and `resume` only pause, copy and release",
)
RELEASED = ConformanceRule(
    "S6",
    "the participant is still paused after the save was published or aborted",
    "make `resume` release whatever `pause`, `prepare`, `commit` or `cut` blocked. The engine "
    "calls `resume` only if `pause` or `prepare` is overridden",
)
CONFIRMED = ConformanceRule(
    "S6",
    "the release was not confirmed",
    "let `resume` return once all servers run again, and raise NotReleased(names) only for those "
    "that do not respond",
)
UNCHANGED = ConformanceRule(
    "S1",
    "an aborted attempt changed the state",
    "move nothing out of the live state in `commit` or `cut`: write a copy",
)
SWEPT = ConformanceRule(
    "S1",
    "an aborted attempt left its unpublished folder behind, or a writer recreated it",
    "write only through `attempt.part()`, and let `resume` stop and await a writer that still runs",
)
KEEPS_WORKING = ConformanceRule(
    "S1",
    "the participant accepts no work after a save, an abort or a restore has ended",
    "let `resume` and `rollback` unblock everything that was paused",
)
WRITE_ERROR = ConformanceRule(
    "S9",
    "its part could not be written, and the snapshot was published anyway",
    "let errors from `attempt.part()` propagate, and catch only those that you can recover from",
)
CANCELLED = ConformanceRule(
    "S3",
    "a hook kept running after it was cancelled, and blocked the next attempt",
    "let asyncio.CancelledError out of the hook (`except Exception` does), clean up in `finally`; "
    "work that must finish anyway goes through `attempt.in_thread`",
)
REPEATED_RELEASE = ConformanceRule(
    "S6",
    "`resume` of a save, called again, raised or changed the state",
    "make `resume` idempotent: the engine repeats it until all participants have confirmed",
)
REPEATED = ConformanceRule(
    "H2",
    "a message that arrived twice failed the operation, or changed its result",
    "answer the same operation of the same fence again as before, without doing it twice",
)

# -- hold --------------------------------------------------------------------------------------

HELD = ConformanceRule(
    "S4",
    "not held between `prepare` and `resume`",
    "pause in `prepare` (or finish pausing in `drain`), and continue only in `resume`. If "
    "nothing needs to be paused, set `no_hold` to the reason",
)
MOVED = ConformanceRule(
    "S4",
    "the state changed during the pause, and the snapshot was published anyway",
    "let new work wait or be refused from `prepare` on; if something changed, raise "
    'Refused("moved") from `renew`',
)
INSTANT = ConformanceRule(
    "S4",
    "what was restored is not the state at the instant of `commit` or `cut`",
    "copy the state in one synchronous step, then write the copy; restore all of it",
)
WAITING = ConformanceRule(
    "S6",
    "work that arrived during the pause was neither continued nor refused afterwards",
    "wake all waiting tasks in `resume`",
)
LATE = ConformanceRule(
    "H1",
    "a message that arrived after its save or restore had ended paused the participant again, "
    "and nothing will release it",
    "keep the newest fence that was released, and refuse it and every older one "
    '(Refused("stale_fence"))',
)
OVERTAKEN = ConformanceRule(
    "H1",
    "a `prepare` that arrived after its own `resume` paused the participant, and nothing will "
    "release it",
    "let `resume` remember attempt.fence as closed also when nothing is held yet",
)
LATE_RELEASE = ConformanceRule(
    "H1",
    "a late release of an older attempt ended the hold of a newer one",
    "in `resume`, refuse a fence older than the one that holds",
)
NEWER = ConformanceRule(
    "H1",
    "a newer attempt did not take over from one that was never released",
    "in `prepare` and `fence`, let a newer attempt.fence end the older hold first, from any state",
)
LEASE = ConformanceRule(
    "H3",
    "the participant stays paused forever after the engine dies",
    "end the hold by yourself when attempt.lease_s seconds have passed since `prepare`, `fence` or "
    "the last `renew`",
)
RENEWED = ConformanceRule(
    "H3",
    "the hold ended although the engine renewed it in time",
    "let `renew` restart the timer of attempt.lease_s seconds",
)
LAPSED = ConformanceRule(
    "H3",
    "the hold had ended by itself, and the snapshot was published anyway",
    "once a lease is over, refuse `commit`, `cut` and `renew` of its fence "
    '(Refused("lease_expired"))',
)
LAPSED_RESTORE = ConformanceRule(
    "R1",
    "the lease ended during a restore, and what was staged was activated anyway",
    "when the lease is over drop what is staged, and refuse `renew` of that fence",
)

# -- restoring ---------------------------------------------------------------------------------

RESTORES = ConformanceRule(
    "R1",
    "a good snapshot was not restored",
    "make `restore` accept what `commit` or `cut` wrote",
)
ROUND_TRIP = ConformanceRule(
    "R1",
    "what was restored is not what was saved",
    "write everything that `observe` shows, and let `resume` put the staged state in the place of "
    "what is there",
)
STAGED = ConformanceRule(
    "R1",
    "`restore` changed the live state before `resume` activated it",
    "in `restore` only read, check and stage; let `resume` (given a Restore) activate",
)
ROLLED_BACK = ConformanceRule(
    "R1",
    "a restore that failed was not rolled back completely",
    "let `rollback` drop what is staged, lift what `fence` holds, and leave the live state as it "
    "was; it must also work when `restore` never ran or failed half way",
)
REPLACES_STATE = ConformanceRule(
    "R4",
    "a restore into a participant that kept running did not replace its state",
    "let activation replace everything, also what came after the snapshot",
)
REPEATED_ACTIVATION = ConformanceRule(
    "S6",
    "`resume` of a restore, called again, brought the old state back or raised",
    "let the first `resume` take what is staged and forget it; a repeat then only opens",
)
FROM_NOTHING = ConformanceRule(
    "R2",
    "a start without a snapshot failed, or left the participant paused",
    "handle `fence` followed by `resume` without a `restore`, when nothing is staged",
)
AGAIN = ConformanceRule(
    "R3",
    "a second save, or a second restore, gave another state than the first",
    "keep nothing of an earlier attempt or restore: fresh file names, staged state, counters",
)
SPLIT_RESTORE = ConformanceRule(
    "R8",
    "a restore that another process took over was not finished there",
    "in the instance of the second process, `take_over` sets what `renew` and `resume` look for in "
    "memory: it renews and activates, under restore.fence, what the first one staged",
)
SPLIT_ROLLBACK = ConformanceRule(
    "R8",
    "a restore that another process took over was not rolled back there",
    "let `take_over` set what `rollback` looks for in memory: the instance of the second process "
    "drops what the first one staged, and lifts what it fenced",
)

# -- folder ------------------------------------------------------------------------------------

INSIDE = ConformanceRule(
    "F2.2",
    "nothing was written into its own part of the snapshot",
    "write what `restore` needs with `attempt.part()`; the snapshot must be enough by itself",
)
FSYNC = ConformanceRule(
    "F1.1",
    "the hook returned before its files were fsynced",
    "leave `async with attempt.part()` before returning; a file from another writer goes through "
    "`part.adopt()`, or is fsynced by its writer, file first, then its directory",
)
DIGESTS = ConformanceRule(
    "F2.2",
    "the manifest does not describe the files",
    "let the writer hash what it writes, and write no more afterwards; `attempt.part()` does both",
)
STAYS = ConformanceRule(
    "F2.2",
    "a snapshot changed after it was published",
    "write or copy into `attempt.part()`, and link only files that never change again",
)
UNTOUCHED = ConformanceRule(
    "R5",
    "the restore changed the snapshot",
    "only read below `restore.saved().path`: copy a file before opening it for writing (a database "
    "writes on opening)",
)
INSPECTED = ConformanceRule(
    "R2",
    "`inspect` does not understand what was saved",
    "as a classmethod, return a mapping that JSON can hold (but for keys that begin with '_') from "
    "the part alone; raise SnapshotRejected for one that may not be used",
)
