"""Keeps a replayed tool from doing again what its session has done outside its process."""

from __future__ import annotations

from collections.abc import Callable

from quiesce.replay.drawn_ids import DrawnIds, looks_generated
from quiesce.replay.patches import connections, side_effects
from quiesce.replay.temporary_files import TemporaryFiles
from quiesce.servers.http.asgi import AppStopped
from quiesce.storage.journal.unrecorded import CONNECTION, WRITE, UnrecordedKind


class EffectWatch:
    """Stops a session that repeats an earlier one at its first effect. The patches call this.

    Args:
        ids: Returns the ids that the session has drawn, if any.
        has_new_name: Whether the app finds its state by the rollout header, which does not repeat.

    Attributes:
        effect: What the app was about to do, once it has been stopped.
    """

    def __init__(self, ids: Callable[[], DrawnIds | None], *, has_new_name: bool) -> None:
        self._ids = ids
        self._has_new_name = has_new_name
        self.effect = ""
        self.temporary_files = TemporaryFiles("")

    @staticmethod
    def install() -> None:
        """Add the patches. The audit hook costs time, so this waits for a session that needs it."""
        side_effects.install()
        connections.install()

    def has_noted(self, _: UnrecordedKind) -> bool:
        return False

    def may_have_named(self, text: str, *, is_new: bool) -> bool:  # noqa: ARG002
        """Return whether a name may have an id. That of the agent is known only by its looks."""
        ids = self._ids()
        return (ids is not None and ids.are_in(text)) or looks_generated(text)

    def note_connection(self, what: str) -> None:
        self.note_unrecorded(CONNECTION, f"uses a connection to {what}")

    def note_unrecorded(self, kind: UnrecordedKind, what: str) -> None:
        if kind != WRITE and (self._ids() or not self._has_new_name):
            self.effect = self.effect or what
            raise AppStopped(f"The tool {what}, so its rollout gets a new session.")
