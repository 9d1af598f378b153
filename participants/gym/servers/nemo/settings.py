"""Reads the settings that all servers of a job share from environment variables.

Command lines show up in process lists, and NeMo Gym's own configuration is readable by anyone.
"""

from __future__ import annotations

from pathlib import Path

from attrs import field, frozen

from quiesce.fsm.ports.secrets import RUN_TOKEN, TOKEN, environment, redacted_url
from quiesce.participants.gym.client.urls import base_url
from quiesce.participants.gym.protocol.credentials import bearer

ROOT, CAPTURE = "QUIESCE_ROOT", "QUIESCE_CAPTURE"


@frozen
class Settings:
    """The settings of a checkpointed NeMo Gym server.

    Attributes:
        root: The snapshot root, as this server sees it.
        token: The bearer token of the control routes.
        run_token: The bearer token of POST /run. If None, only local processes may start rollouts.
        capture: The URL of the trainer's `quiesce.gym.receiving`, for model servers.
    """

    root: Path
    token: str = field(repr=False)
    run_token: str | None = field(repr=False)
    capture: str | None = field(repr=lambda url: repr(url and redacted_url(url)))

    @classmethod
    def read(cls) -> Settings:
        """Read the settings. Raises ValueError, naming a variable that is missing or invalid."""
        given = environment()
        if missing := [name for name in (ROOT, TOKEN) if not given.get(name)]:
            raise ValueError(
                f"a checkpointed server needs {' and '.join(missing)} in its environment: the "
                "folder of snapshots, and the token that the trainer's NemoGymActor has"
            )
        run_token, capture = (given.get(name) or None for name in (RUN_TOKEN, CAPTURE))
        for name in (TOKEN, RUN_TOKEN):
            bearer(given.get(name) or None, name)
        if capture is not None:
            base_url(capture, CAPTURE)
        return cls(Path(given[ROOT]), given[TOKEN], run_token, capture)
