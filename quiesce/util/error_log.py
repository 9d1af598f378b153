"""Logs a repeating error once, so that a long outage does not fill the log."""

from __future__ import annotations

import logging
from collections import defaultdict
from functools import partial


class ThrottledLog:
    """Logs only the first of a series of consecutive errors.

    Attributes:
        count: The number of errors since the last success.
    """

    def __init__(self, log: logging.Logger) -> None:
        self._log, self.count = log, 0

    def record(self, what: str, error: Exception, then: str = "Retrying.") -> None:
        """Count an error, and log it if it is the first of a series.

        Args:
            what: What failed.
            error: The cause.
            then: What happens next, or what the user should do.
        """
        if not self.count:
            why = str(error) or type(error).__name__
            self._log.warning("%s (%s). %s Repeats of this error are not logged.", what, why, then)
        self.count += 1

    def reset(self) -> None:
        """End the series after a success, so that the next error is logged again."""
        self.count = 0


class ServerErrorLog:
    """Logs each kind of error once per server, for servers that many callers use.

    A server's series ends only when a caller that had failed gets a response, or when no such
    caller is left. The successes of other callers do not end it, so one request that keeps failing
    among thousands does not fill the log.
    """

    def __init__(self, log: logging.Logger) -> None:
        self._kinds: dict[str, dict[str, ThrottledLog]] = defaultdict(
            lambda: defaultdict(partial(ThrottledLog, log))
        )
        self._retrying: dict[str, set[str]] = defaultdict(set)

    def counts(self) -> dict[str, int]:
        """Return the number of errors in each server's current series."""
        return {
            server: sum(errors.count for errors in kinds.values())
            for server, kinds in self._kinds.items()
        }

    def record(self, server: str, caller: str, kind: str, error: Exception) -> None:
        """Record that a request of the caller `caller` to this server failed."""
        self._retrying[server].add(caller)
        self._kinds[server][kind].record(f"{server} returned no result for {caller}", error)

    def record_success(self, server: str, caller: str) -> None:
        """Record that a caller got a response, so the server's next error may be logged again."""
        had_failed = caller in self._retrying.get(server, ())
        self.forget_caller(server, caller)
        if had_failed or server not in self._retrying:
            self._kinds.pop(server, None)

    def forget_caller(self, server: str, caller: str) -> None:
        """Record that a caller has stopped retrying its failed request to this server."""
        if (retrying := self._retrying.get(server)) is not None:
            retrying.discard(caller)
            if not retrying:
                del self._retrying[server]
