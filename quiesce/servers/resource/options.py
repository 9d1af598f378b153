"""The types of a resource server's options, which a trainer imports without the server."""

from __future__ import annotations

from typing import Any, Literal, Protocol

Mode = Literal["export", "replay", "stateless", "restart_only"]


class SessionCodec(Protocol):
    """Exports and imports an environment's sessions for a `ResourceServer`.

    Its methods are called between the requests of a rollout. The app finds a request's session by
    the header `x-quiesce-rollout`. A session must change only through requests, because one that
    has had none since its last export is not exported again.

    Any method may be `async def`. Sessions are then exported side by side, after their requests.
    """

    def export_session(self, rollout_id: str) -> Any:
        """Return the session as JSON data, or None if there is nothing to save."""

    def import_session(self, rollout_id: str, state: Any) -> Any:
        """Install an exported session, replacing any that this rollout has."""

    def drop_session(self, rollout_id: str) -> Any:
        """Delete the session, if there is one.

        It is also called before a session begins, because files may hold leftover state.
        """
