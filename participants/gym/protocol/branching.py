"""The messages for continuing a history from an earlier point."""

from __future__ import annotations

from typing import Any

from attrs import field, frozen

from quiesce.participants.gym.protocol.wire import PREFIX, RunReply

LOOKUP = f"{PREFIX}/lookup"  # an optional route of agent and resource servers
OFFER = f"{PREFIX}/offer"  # an optional route of resource servers

# Headers of resource calls.
# Sent with `recovery.REWIND`. It allows a rewind without a recall, because no server was lost.
BRANCH = "x-quiesce-branch"
ANEW = "anew"  # as its value: the agent has new ids, as if its rollout had started over
FORK = "x-quiesce-fork"  # the caller is a fork, and may send its parent's ids and cookies

NOT_FORKABLE, UNKNOWN_ROLLOUT = "not_forkable", "unknown_rollout"


@frozen(kw_only=True)
class Lookup:
    """Return a copy of this server's state for a rollout, without pausing or changing anything."""

    rollout_id: str


@frozen(kw_only=True)
class Copy:
    """The response to `Lookup`. It is empty if the server has no state for the rollout.

    Attributes:
        journal: The journal of an unfinished run.
        attempt_index: The number of that run.
        reply: A result that has not been acknowledged yet.
        session: The rollout's session, as a line of `sessions.jsonl`.
    """

    journal: dict[str, Any] | None = field(default=None, repr=False)
    attempt_index: int = 0
    reply: RunReply | None = field(default=None, repr=False)
    session: dict[str, Any] | None = field(default=None, repr=False)


@frozen(kw_only=True)
class Offer:
    """Announce a fork. A server that cannot fork sessions refuses with `not_forkable`.

    Attributes:
        session: The parent's session, as in `Copy`. The fork's session may start from it.
    """

    rollout_id: str
    lineage: int
    session: dict[str, Any] | None = field(default=None, repr=False)
