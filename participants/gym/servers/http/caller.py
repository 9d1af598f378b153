"""Identifies the run behind a model or resource call, from its agent server's headers."""

from __future__ import annotations

from collections.abc import Mapping

from attrs import frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import recovery, wire
from quiesce.participants.gym.protocol.reply import call_number, whole_number
from quiesce.participants.gym.servers.http.asgi import check_rollout_id


@frozen
class Caller:
    """The run that makes a model or resource call.

    Attributes:
        recovering: Whether an earlier run of this history may have made the same call.
        during_pause: As in the run's `RunRequest`.
    """

    rollout_id: str
    run: wire.RunId
    lineage: int
    recovering: bool = False
    during_pause: str = ""

    @property
    def capture_key(self) -> str:
        """The key prefix of the rows that hold the tokens of this run's model calls."""
        return wire.capture_key(self.rollout_id, self.run.attempt_index)

    def is_behind(self, run: wire.RunId, lineage: int) -> bool:
        """Return whether the given run or lineage has superseded the caller's."""
        same_controller = self.run.incarnation == run.incarnation
        return self.run < run or (same_controller and self.lineage < lineage)

    def begins_anew(self, run: wire.RunId, lineage: int) -> bool:
        """Return whether the caller has a newer history than the given one.

        Either its lineage began later, or a new controller took over without a restore.
        """
        return self.lineage > lineage or self.run.incarnation > run.incarnation


def caller_of(headers: Mapping[str, str]) -> Caller:
    """Parse the caller's headers. Raises Refused(bad_request) if one is missing or invalid."""
    rollout_id = check_rollout_id(headers.get(wire.ROLLOUT, ""))
    try:
        run = wire.RunId.parse(headers.get(wire.RUN, ""))
    except ValueError:
        raise Refused(wire.BAD_REQUEST, f"header {wire.RUN} must be <number>.<number>") from None
    lineage = number_in(headers, wire.LINEAGE)
    if lineage is None or lineage > run.attempt_index:
        raise Refused(wire.BAD_REQUEST, f"header {wire.LINEAGE} is missing or later than the run")
    during_pause = headers.get(wire.DURING_PAUSE, "")
    return Caller(rollout_id, run, lineage, recovery.RECOVERING in headers, during_pause)


def call_in(headers: Mapping[str, str], name: str) -> int | None:
    """Return the number in a header value such as `call-3`, or None if the header is absent."""
    text = headers.get(name)
    if text is None:
        return None
    try:
        return call_number(text)
    except ValueError as problem:
        raise Refused(wire.BAD_REQUEST, f"header {name}: {problem}") from None


def number_in(headers: Mapping[str, str], name: str) -> int | None:
    """Return a header's value as a non-negative integer, or None if the header is absent."""
    text = headers.get(name)
    number = None if text is None else whole_number(text)
    if text is not None and number is None:
        raise Refused(wire.BAD_REQUEST, f"header {name} must be a number, not {text[:80]!r}")
    return number
