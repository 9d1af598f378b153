"""Finds the rollouts whose model calls have filled a cache in the agent's process.

An agent may make a call once in each process. Only the rollout that came first has it in its
recording, and the later ones have used its reply. So they repeat their recordings only in a new
process in which that rollout comes first again.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable

from quiesce.participants.gym.protocol.replays import DIGEST_CHARS
from quiesce.participants.histories.history import History


class CachedCalls:
    """The refused calls that other rollouts have recorded, by their shortened digests."""

    def __init__(self) -> None:
        self._searched = {""}
        self._untried: dict[str, list[str]] = {}  # the rollouts that have recorded each call
        self._chosen: dict[str, str] = {}

    @property
    def has_untried(self) -> bool:
        return any(self._untried.values())

    def search(self, refused: Collection[str], recordings: Iterable[History]) -> None:
        """Look for these calls in the recordings, which are read only if a call is new."""
        if not (wanted := set(refused) - self._searched):
            return
        self._searched |= wanted
        for history in recordings:
            calls = {it.digest[:DIGEST_CHARS] for it in history.journal.entries if it.committed}
            for call in calls & wanted:
                self._untried.setdefault(call, []).append(history.rollout_id)

    def choose_senders(self, preferred: Container[str]) -> set[str]:
        """Return a rollout for each call. Each gets a turn, because their replies may differ."""
        for call, senders in self._untried.items():
            if senders:
                self._chosen[call] = next((it for it in senders if it in preferred), senders[0])
                senders.remove(self._chosen[call])
        return set(self._chosen.values())

    def forget_uncached(self, refused: Iterable[str]) -> None:
        """Forget the calls that were refused again, although their senders had been replayed."""
        for call in self._chosen.keys() & refused:
            del self._chosen[call]
            del self._untried[call]
