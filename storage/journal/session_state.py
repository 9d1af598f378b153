"""The saved states of a session, each tied to a position in the journal.

Local sessions keep a state for every call, so that a rollout can continue from any of its turns. A
resource server keeps only the last state, and reaches earlier ones by sending the calls again.
"""

from __future__ import annotations

from attrs import frozen


@frozen
class SessionState:
    """A session's pickled state after its first `calls` calls, as a delta to the state before.

    `local.states.Export` explains the other fields.
    """

    calls: int
    delta: bytes
    fingerprint: str | None = None
    has_reply: bool = False


@frozen
class SessionStates:
    """The states of one session, oldest first.

    Attributes:
        rerun: Why the states cannot be trusted, so that a restore makes the calls again, or "".
    """

    states: tuple[SessionState, ...] = ()
    rerun: str = ""

    def followed_by(self, later: SessionStates) -> SessionStates:
        """Return these saved states of a session followed by the `later` ones.

        The result has no states if either has `rerun` set, which marks its states as not trusted.
        """
        rerun = self.rerun or later.rerun
        return SessionStates(() if rerun else self.states + later.states, rerun)

    def since(self, before: SessionStates) -> SessionStates:
        """Return only the states that were added after `before`."""
        return SessionStates(self.states[len(before.states) :], self.rerun)

    def up_to(self, calls: int) -> SessionStates:
        """Return only the states that were saved after at most `calls` calls to the session."""
        return SessionStates(
            tuple(state for state in self.states if state.calls <= calls), self.rerun
        )
