"""Sandboxes that take their image, limits and variables from each Harbor task."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import Any

from attrs import evolve

from quiesce.sandboxes.backends.base import ToolSandbox
from quiesce.sandboxes.backends.container import ContainerSandbox
from quiesce.sandboxes.backends.engines import (
    ContainerEngine,
    ContainerSettings,
    ProgramTimedOut,
    run_program,
)
from quiesce.sandboxes.backends.failures import (
    RegistryUnavailable,
    UnusableImage,
    image_error,
    shared_for_s,
)
from quiesce.sandboxes.backends.gvisor import GvisorSandbox
from quiesce.sandboxes.backends.port import (
    CommandSandbox,
    Launch,
    Program,
    SandboxError,
    State,
    TaskSandbox,
    with_variables,
)
from quiesce.sandboxes.backends.scratch import LockedFolder, Scratch
from quiesce.sandboxes.terminal import compose
from quiesce.sandboxes.terminal.commands import Exec
from quiesce.sandboxes.terminal.compose import Project, ServiceBuild
from quiesce.sandboxes.terminal.harbor_tasks import (
    EnvironmentConfig,
    digest_of,
    environment_of,
    project_of,
)
from quiesce.sandboxes.terminal.options import SandboxKind
from quiesce.storage.disk.contents import Contents
from quiesce.util.daemons import to_daemon

LOCK_POLL_S = 0.2
_SHELL = re.compile(rb"^\s*SHELL\s", re.IGNORECASE | re.MULTILINE)


class _DockerSandbox(ContainerSandbox):
    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, engine="docker", **options)


SANDBOXES: Mapping[SandboxKind, Any] = {
    "container": ContainerSandbox,
    "docker": _DockerSandbox,
    "gvisor": GvisorSandbox,
}
# Returns a task's `environment` folder and its settings.
Describe = Callable[[Mapping[str, Any]], tuple[Path, EnvironmentConfig]]


def task_sandbox(
    kind: SandboxKind,
    describe: Describe = environment_of,
    *,
    substitute: Callable[[Mapping[str, Any]], CommandSandbox | None] = lambda _: None,
    **options: Any,
) -> CommandSandbox:
    """Return a sandbox that builds each task's image when it is first needed.

    Args:
        substitute: Returns another sandbox for a task that this one cannot run.
    """
    builds, images = defaultdict[str, asyncio.Lock](asyncio.Lock), dict[str, str]()
    created_s = time.time()

    class BuildingSandbox(SANDBOXES[kind], TaskSandbox):  # type: ignore[misc, valid-type]
        _public_folders = ("/logs/agent", "/logs/verifier", "/logs/artifacts")  # as in Harbor

        def __init__(self) -> None:
            # gVisor needs a scratch folder on a disk if any task can have a memory limit.
            super().__init__(
                itemgetter("image"), memory_bytes=itemgetter("memory_bytes"), **options
            )
            self._settings = itemgetter("settings")

        def for_task(self, task: Mapping[str, Any]) -> CommandSandbox:
            return substitute(task) or self

        def sidecars(self, name: str) -> Mapping[str, Exec]:
            if not isinstance(self, ToolSandbox):  # gVisor has none.
                return {}
            self._program(name)  # This raises SandboxError if the sandbox does not run.
            return dict(self._started[name].opening.result().sidecars)

        async def start(self, launch: Launch, state: State | None, contents: Contents) -> Program:
            folder, config = describe(launch.task)
            if launch.command and launch.task.get("user"):
                raise ValueError(
                    f"{folder.parent} sets agent.user, which only a TerminalAgent supports. Use "
                    "one, or leave the task out."
                )
            project = await to_daemon(project_of, folder, config)
            main, *sidecars = [
                evolve(each, image=await self._image_of(each, project, folder, config))
                for each in (project.main, *project.main.sidecars)
            ]
            launch = evolve(launch, task={"settings": evolve(main, sidecars=sidecars)})
            launch = with_variables(launch, main.service.env)
            program: Program = await super().start(launch, state, contents)
            return program

        async def _image_of(
            self,
            container: ContainerSettings,
            project: Project,
            folder: Path,
            config: EnvironmentConfig,
        ) -> str:
            build = project.builds.get(name := container.service.name)
            if build is None and (folder / compose.FILE).exists():
                return container.image
            async with builds[key := f"{folder} {name} {config.docker_image} {config.workdir}"]:
                if key not in images:
                    images[key] = await _image(folder, config, created_s, self._engine.path, build)
            return images[key]

    return BuildingSandbox()


async def _image(
    folder: Path,
    config: EnvironmentConfig,
    since_s: float = 0.0,
    program: str | None = None,
    build: ServiceBuild | None = None,
) -> str:
    """Return a task's image, building it with the engine `program` if necessary.

    This host's workers share a recent failure, unless it came before `since_s`. So a job that is
    started after a repair builds again.

    Args:
        build: What a Compose file says to build instead.

    Raises:
        SandboxError: The image cannot be built.
    """
    if build is None:
        if (recipe := await to_daemon(_dockerfile, folder, config)) is None:
            return config.docker_image or ""
        build = ServiceBuild(folder, recipe)
    files = await to_daemon(digest_of, build.context, "**/*") + "\0".join(build.flags)
    if _SHELL.search(
        build.recipe
    ):  # Release 0.2.0 may have left an image that was built without it.
        files += "SHELL"
    version = hashlib.sha256(build.recipe + files.encode()).hexdigest()[:32]
    tag, engine = f"localhost/quiesce-task:{version}", ContainerEngine(program)
    async with _build_lock(version) as notes:
        if await engine("images", "-q", tag):
            return tag
        for kind in (UnusableImage, RegistryUnavailable):
            note = notes / kind.__name__
            oldest_s = max(since_s, time.time() - shared_for_s(kind))
            if note.exists() and note.stat().st_mtime > oldest_s:
                raise kind(note.read_text("utf-8"))
        try:
            image_id = await _build(engine, build, config)
        except SandboxError as error:
            await engine.check()
            failure = image_error(error, f"the task's image in {build.context}", is_build=True)
            with contextlib.suppress(OSError):
                (notes / type(failure).__name__).write_text(str(failure), "utf-8")
            raise failure from None
        # A build outlives a caller that is cancelled or killed, so it must not set the tag.
        await engine("tag", image_id, tag)
    return tag


async def _build(engine: ContainerEngine, spec: ServiceBuild, config: EnvironmentConfig) -> str:
    """Build an image, and return its id."""
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(spec.recipe)
        flags = (*await engine.build_flags(), *spec.flags, "-f", file.name)
        command = (engine.path, "build", "-q", *flags, spec.context)
        build = partial(
            run_program, *command, timeout_s=config.build_timeout_sec, warns_of=str(spec.context)
        )
        try:
            output = await build()
        except ProgramTimedOut:
            raise
        except SandboxError:  # Podman sometimes fails one of several simultaneous builds
            output = await build()
    return output.rpartition("\n")[2]


@contextlib.asynccontextmanager
async def _build_lock(version: str) -> AsyncIterator[Path]:
    """Exclude this host's other builds of an image, as each would give its tag another id."""
    scratch, lock = Scratch(None, "builds"), None
    with scratch.locked():
        (scratch.path / version).mkdir(exist_ok=True)
    while lock is None:
        try:
            lock = LockedFolder(scratch.path / version)
        except BlockingIOError:
            await asyncio.sleep(LOCK_POLL_S)
    try:
        yield lock.path
    finally:
        lock.release()


def _dockerfile(folder: Path, config: EnvironmentConfig) -> bytes | None:
    """Return the Dockerfile to build, or None if the task's prebuilt image is complete.

    As in Harbor, a prebuilt image goes before a Dockerfile. A folder without a Dockerfile is copied
    to the working directory.
    """
    own = folder / "Dockerfile"
    if not config.docker_image:
        return own.read_bytes()
    if own.exists() or not any(folder.glob("*")):
        return None
    return f"FROM {config.docker_image}\nCOPY . {config.workdir or '.'}\n".encode()
