"""What is said when a history goes on from an earlier point (specs/branch.md). Data only."""

from __future__ import annotations

from typing import Any

from attrs import field, frozen

from quiesce.participants.gym.protocol.wire import PREFIX, RunReply

LOOKUP = f"{PREFIX}/lookup"  # optional, of agent and resource servers
OFFER = f"{PREFIX}/offer"  # optional, of resource servers

# Headers of resource calls.
BRANCH = "x-quiesce-branch"  # beside `recovery.REWIND`: nobody is lost, so no recall comes first
FORK = "x-quiesce-fork"  # the caller is a fork, and may send its parent's ids and cookies

ALIGNING = "aligning"  # in an agent's counts, unless 0: saved branches that are not aligned yet
NOT_FORKABLE, UNKNOWN_ROLLOUT = "not_forkable", "unknown_rollout"


@frozen(kw_only=True)
class Lookup:
    """Copy what this server has of a rollout. It holds nobody, and changes nothing."""

    rollout_id: str


@frozen(kw_only=True)
class Copy:
    """Answer to `Lookup`; empty if the server has nothing. journal, attempt_index: of an unfinished
    run. reply: a result that is not acknowledged yet. session: a line of `sessions.jsonl`."""

    journal: dict[str, Any] | None = field(default=None, repr=False)
    attempt_index: int = 0
    reply: RunReply | None = field(default=None, repr=False)
    session: dict[str, Any] | None = field(default=None, repr=False)


@frozen(kw_only=True)
class Offer:
    """This rollout is a fork; a server that cannot have one refuses with not_forkable. session: its
    parent's, as in `Copy`, from which the fork's may begin."""

    rollout_id: str
    lineage: int
    session: dict[str, Any] | None = field(default=None, repr=False)
