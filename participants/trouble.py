"""What fails again and again, for a night if need be: the log has it once."""

from __future__ import annotations

import logging
from collections import defaultdict
from functools import partial


class Trouble:
    """count: how many times in a row it was met."""

    def __init__(self, log: logging.Logger) -> None:
        self._log, self.count = log, 0

    def met(self, what: str, error: Exception, then: str = "Retrying.") -> None:
        """Log the first error of a series. `then` says what happens next, or what to do."""
        if not self.count:
            why = str(error) or type(error).__name__
            self._log.warning("%s (%s). %s Repeats of this error are not logged.", what, why, then)
        self.count += 1

    def over(self) -> None:
        self.count = 0


class Troubles:
    """Of servers that many ask. Each kind is said once, until one who had to ask again is answered,
    or nobody has to: one odd request among thousands does not fill the log."""

    def __init__(self, log: logging.Logger) -> None:
        self._kinds: dict[str, dict[str, Trouble]] = defaultdict(
            lambda: defaultdict(partial(Trouble, log))
        )
        self._asking: dict[str, set[str]] = defaultdict(set)

    def counts(self) -> dict[str, int]:
        """By server, how often it was met."""
        return {
            server: sum(trouble.count for trouble in kinds.values())
            for server, kinds in self._kinds.items()
        }

    def met(self, server: str, who: str, kind: str, error: Exception) -> None:
        self._asking[server].add(who)
        self._kinds[server][kind].met(f"{server} returned no result for {who}", error)

    def answered(self, server: str, who: str) -> None:
        helped = who in self._asking.get(server, ())
        self.gone(server, who)
        if helped or server not in self._asking:
            self._kinds.pop(server, None)

    def gone(self, server: str, who: str) -> None:
        """It asks this server no more."""
        if (asking := self._asking.get(server)) is not None:
            asking.discard(who)
            if not asking:
                del self._asking[server]
