"""The keys under which a job's row log has journals and tool sessions (F14)."""

from __future__ import annotations

import enum
from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from quiesce.participants.gym.protocol.wire import capture_key

if TYPE_CHECKING:
    from quiesce.storage.journal.journal import Record

SESSION = "/session-"  # It is followed by the name of the tool.
BLOBS = "/blobs"  # It ends the key of lines that are large, and so are read one at a time.
LOGGED_FACT = "logged"  # A snapshot has this fact of Gym if its servers have written no parts.
# The keys of a line's tag.
HOME = "home"  # the name by which a session's replica is chosen, if that is not its rollout's
HAS_RESULT = "has_result"  # It is a result from an earlier release, in place of a journal.
SLOW = "slow"  # why its rollout would catch up in real time, or "". Older journals lack the key.
PROGRESS = "progress"  # its `Progress`. Older journals and save points lack the key.


class Progress(NamedTuple):
    """How many model calls of a journal are turns, and how many have ended in any way."""

    turns: int
    ended_calls: int

    @classmethod
    def of(cls, journal: Record) -> Progress:
        calls = [entry for entry in journal.entries if entry.call is not None]
        ended = sum(entry.outcome is not None or entry.abandoned for entry in calls)
        return cls(sum(entry.committed for entry in calls), ended)


class SentCalls(NamedTuple):
    """How many model calls a history had begun when this run of it last sent one."""

    incarnation: int
    run: int
    calls: int


class SlowReason(enum.StrEnum):
    """Why a restored rollout cannot skip its logged time. The log stores these values."""

    CONNECTION = "connection"
    REPEATED_CALLS = "repeated_calls"  # of steps or tools
    PROCESS = "process"
    THREAD = "thread"
    OWN_WORK = "own_work"  # between its calls, so that quicker replies would not shorten it


def journal_key(rollout_id: str, run: int) -> str:
    return f"{capture_key(rollout_id, run)}/journal"


def journal_keys(rollout_id: str, lineage: int, last_run: int) -> Iterator[str]:
    """Yield the key for each run of a history, newest first."""
    return (journal_key(rollout_id, run) for run in range(last_run, lineage - 1, -1))


def session_key(rollout_id: str, lineage: int, service: str) -> str:
    return f"{capture_key(rollout_id, lineage)}{SESSION}{service}"


def sent_key(rollout_id: str, lineage: int) -> str:
    """Return the key of the line with a history's `SentCalls`. It lives as long as its sessions."""
    return f"{session_key(rollout_id, lineage, '')}/sent"


def unlogged_change_key(rollout_id: str, lineage: int) -> str:
    """Return the key of the line which says that a session may lack a change."""
    return session_key(rollout_id, lineage, "")
