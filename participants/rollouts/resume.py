"""Describes a branch, which is a run that starts from a truncated journal.

A branch must first align its sessions, that is, bring them to where that journal ends (B3).
"""

from __future__ import annotations

from attrs import frozen

from quiesce.participants.rollouts.journal import Journal


@frozen
class Branch:
    """Why a run starts with a journal that its sessions do not match.

    Attributes:
        is_fork: The run is a fork, and not only a run that went back after diverging.
        servers: The servers whose sessions have to be aligned.
        went_back: How many times its replay has diverged.
    """

    is_fork: bool
    servers: frozenset[str]
    went_back: int = 0

    @classmethod
    def of_fork(cls, journal: Journal) -> Branch:
        """Return a new fork's branch, listing the servers whose sessions the journal changed."""
        return cls(True, frozenset(_mutated(journal)))

    def back(self, whole: Journal, agreed: Journal) -> Branch:
        """Return the branch that results from truncating the journal `whole` to `agreed`."""
        kept = _mutated(agreed)
        ahead = {name for name, revision in _mutated(whole).items() if revision != kept.get(name)}
        return Branch(self.is_fork, self.servers | ahead, self.went_back + 1)


NO_BRANCH = Branch(False, frozenset())


def _mutated(journal: Journal) -> dict[str, int]:
    """Return the revision of each server whose session the journal has changed."""
    return {server: revision for server, revision in journal.revisions.items() if revision}
