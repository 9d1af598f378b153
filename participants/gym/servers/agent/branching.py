"""A run whose journal was cut short puts its sessions where that journal ends (B3)."""

from __future__ import annotations

from attrs import frozen

from quiesce.participants.gym.protocol import branching, wire
from quiesce.participants.replay.journal import Journal


@frozen
class Branch:
    """Why a run begins with a journal that its sessions do not match. servers: whose sessions.
    went_back: how often its replay has diverged."""

    is_fork: bool
    servers: frozenset[str]
    went_back: int = 0

    @property
    def code(self) -> str:
        """Of the refusal, if it cannot get there."""
        return branching.NOT_FORKABLE if self.is_fork else wire.REPLAY_MISMATCH

    @classmethod
    def of_fork(cls, journal: Journal) -> Branch:
        return cls(True, frozenset(_mutated(journal)))

    def back(self, whole: Journal, agreed: Journal) -> Branch:
        kept = _mutated(agreed)
        ahead = {name for name, revision in _mutated(whole).items() if revision != kept.get(name)}
        return Branch(self.is_fork, self.servers | ahead, self.went_back + 1)


NO_BRANCH = Branch(False, frozenset())


def _mutated(journal: Journal) -> dict[str, int]:
    return {server: revision for server, revision in journal.revisions.items() if revision}
