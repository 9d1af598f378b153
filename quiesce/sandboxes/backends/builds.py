"""Recognises a container image that was built again, as on a new host.

Each build has another digest and newer modification times. A saved state fits another build if the
files are equal. They then get their old times back, or `make` would skip the agent's edits.
"""

from __future__ import annotations

from msgspec import Struct

from quiesce.sandboxes.backends.port import StateRejected
from quiesce.sandboxes.backends.restore_plan import display_path


class Build(Struct, frozen=True):
    """What a saved state records of an image that no registry has.

    Attributes:
        digest: The image's digest.
        parts: Digests of its files, by folder.
        times: Their modification times, as inside/image.py packs them.
    """

    digest: str
    parts: dict[str, str]
    times: str


class Survey(Struct, frozen=True):
    """A build on this host, with the packed paths to which its times belong."""

    build: Build
    paths: str


def retiming(original: Build, here: Survey | None) -> dict[str, str]:
    """Return the tool's request that gives this host's image the times of another build.

    Raises:
        StateRejected: The two images are not known to have the same files.
    """
    if here is None:
        raise StateRejected(f"the sandbox was saved with another image: {original.digest}")
    if differing := original.parts.items() ^ here.build.parts.items():
        raise StateRejected(
            "the sandbox was saved with another image, which differs in "
            f"{display_path(min(differing)[0])}. If each build differs, pull the image from a "
            "registry"
        )
    return {"paths": here.paths, "now": here.build.times, "wanted": original.times}
