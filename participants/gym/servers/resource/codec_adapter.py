"""Drops and imports an environment's sessions through its codec."""

from __future__ import annotations

from typing import Any

from attrs import frozen

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.servers.resource.sessions import SessionCodec

log = logger("quiesce.gym.resource")


@frozen
class CodecAdapter:
    """Wraps an optional codec, and limits its errors to one session unless state is shared."""

    codec: SessionCodec | None
    isolation: wire.Isolation

    def drop(self, rollout_id: str) -> None:
        """Delete the rollout's session through the codec, if there is one."""
        if self.codec is not None:
            self.codec.drop_session(rollout_id)

    def clear_away(self, rollout_id: str) -> None:
        """Drop a finished session, and only log a codec error unless state is shared.

        The error must not fail the restore of other sessions. The codec is called again before
        another history of this rollout begins.
        """
        try:
            self.drop(rollout_id)
        except Exception as error:
            if self.isolation != "per_session":
                raise
            log.warning("drop_session(%r): %s: %s", rollout_id, type(error).__name__, error)

    def puts(self, rollout_id: str, state: Any) -> bool:
        """Import a session, and return whether that succeeded.

        A failure does not affect other sessions: this rollout expects a revision that is missing,
        and starts over. Shared state must be complete, so there a failure raises Refused.
        """
        if self.codec is None or state is None:
            return True
        try:
            self.codec.import_session(rollout_id, state)
        except Exception as error:
            detail = f"import_session({rollout_id!r}): {type(error).__name__}: {error}"
            if self.isolation != "per_session":
                raise Refused(wire.BAD_STATE, detail) from error
            log.warning("%s starts over: %s", rollout_id, detail)
            self.clear_away(rollout_id)
            return False
        return True
