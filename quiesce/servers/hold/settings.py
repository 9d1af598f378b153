"""The settings that every server has. Each kind of server adds its own in a subclass."""

from __future__ import annotations

from pathlib import Path

from attrs import field, frozen


@frozen(kw_only=True, repr=False)  # Tokens, URLs and variables may be secret.
class ServerSettings:
    """All that a server is built from. The defaults are those of a server outside a job.

    Attributes:
        name: The server's name in the trainer's list.
        root: The snapshot root.
        token: The bearer token of the control routes.
        has_private_root: Whether `root` is a folder of its own, which has no snapshots.
    """

    name: str
    root: Path | str
    token: str | None = field(repr=False)
    has_private_root: bool = False
