"""Reads the files of locally built images, once on each host."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import zlib
from collections import defaultdict
from pathlib import Path

import msgspec

from quiesce.sandboxes.backends import runtime
from quiesce.sandboxes.backends.base import INSTALL_DIR
from quiesce.sandboxes.backends.builds import Build, Survey
from quiesce.sandboxes.backends.engines import ContainerEngine, ContainerImage
from quiesce.sandboxes.backends.port import SandboxError
from quiesce.sandboxes.backends.scratch import Scratch
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger

log = logger("quiesce.sandbox")


def _by_layers(image: ContainerImage) -> Survey:
    """Describe a pulled image without reading it, as Docker's two stores give it different ids.

    Equal layers have equal times, so the survey lists no files.
    """
    nothing = base64.b64encode(zlib.compress(b"")).decode()
    parts = {"Config": image.config_digest, "Layers": image.layers_digest}
    return Survey(Build(image.digest, parts, nothing), nothing)


class Surveys:
    """The surveys of images, which are cached in memory and in a scratch folder."""

    def __init__(self, engine: ContainerEngine, scratch: Path | str | None) -> None:
        self._engine = engine
        self._scratch = Scratch(scratch, "surveys")
        self._runtimes = Scratch(scratch, "runtime")
        self._locks = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._known: dict[str, Survey | None] = {}

    async def of(self, image: ContainerImage) -> Survey | None:
        """Return an image's survey, or None if its digest is enough or it cannot be read."""
        if not image.is_local:
            return None if self._engine.is_podman else _by_layers(image)
        async with self._locks[image.digest]:
            if image.digest not in self._known:
                self._known[image.digest] = await self._load_or_take(image)
        return self._known[image.digest]

    async def _load_or_take(self, image: ContainerImage) -> Survey | None:
        python = await to_daemon(runtime.build, self._runtimes)
        file = self._scratch.path / f"{image.digest.removeprefix('sha256:')}.{python.name}"
        with contextlib.suppress(OSError, ValueError):
            return await to_daemon(self._read, file)
        try:
            output = await self._engine(
                "run",
                *("--rm", "--network=none", "--user=0:0", "--workdir=/", "--no-healthcheck"),
                f"--volume={python}:{INSTALL_DIR}:ro",
                f"--entrypoint={runtime.PYTHON[0]}",
                image.digest,
                *runtime.PYTHON[1:],
                *("-ISBc", "import image; image.print_survey()"),
            )
            parts, paths, times = msgspec.json.decode(output, type=tuple[dict[str, str], str, str])
        except (SandboxError, ValueError) as error:
            log.warning(
                "Could not read the files of the image %s, so its rollouts cannot continue on "
                "another build of it: %s",
                image.digest,
                error,
            )
            return None
        parts["Config"] = image.config_digest
        survey = Survey(Build(image.digest, parts, times), paths)
        with contextlib.suppress(OSError):
            await to_daemon(self._write, file, survey)
        return survey

    def _read(self, file: Path) -> Survey:
        with self._scratch.locked():
            return msgspec.json.decode(file.read_bytes(), type=Survey)

    def _write(self, file: Path, survey: Survey) -> None:
        with self._scratch.locked():
            file.write_bytes(msgspec.json.encode(survey))
