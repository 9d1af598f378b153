"""Podman and Docker, and the settings that all sandboxes of container images share."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import math
import os
import posixpath
import re
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from time import monotonic
from typing import Any

from attrs import evolve, field, frozen
from msgspec import Struct

from quiesce.sandboxes.backends import proxies
from quiesce.sandboxes.backends.base import INSTALL_DIR
from quiesce.sandboxes.backends.failures import (
    HostUnusable,
    image_error,
    shared_for_s,
    warn_once,
)
from quiesce.sandboxes.backends.port import SandboxError, Send, call_tool
from quiesce.sandboxes.backends.services import Container, HealthCheck, Service, command_of
from quiesce.util.daemons import to_daemon
from quiesce.util.secrets import redacted_urls

type PerTask[T] = Callable[[Mapping[str, Any]], T] | T

LABEL = "quiesce.scratch"
HOSTNAME = "sandbox"
MAX_PROCESSES = 4096
SHOWN_CHARS = 800
MIN_MEMORY_BYTES = 1 << 26
COMMAND_TIMEOUT_S, PULL_TIMEOUT_S = 600.0, 3600.0
# Docker's client adds these to a container if its own configuration names a proxy.
_PROXY_NAMES = (*proxies.URL_NAMES, *proxies.BYPASS_NAMES, "all_proxy", "ALL_PROXY")
_COLOR = re.compile(r"\x1b\[[\d;]*m")  # Docker's legacy builder prints a step's stderr in red.
# Podman logs its warnings in the first two forms, and Docker in the third.
_WARNING = re.compile(
    r'^(?:time=.* level=warning msg="(.*)"|(?:WARN\[\d+\]|WARNING:) (.*)|(.*limit.* ignored.*))$',
    re.MULTILINE,
)


def _is_at_least(least: float) -> Callable[[Any], bool]:
    return lambda value: (
        value is None or (type(value) in (int, float) and least <= value < math.inf)
    )


_RULES: dict[str, tuple[Callable[[Any], bool], str]] = {
    "image": (
        lambda value: isinstance(value, str) and value[:1].isalnum() and " " not in value,
        "the name of a container image, such as 'docker.io/library/debian:12'",
    ),
    "workspace": (lambda value: value is None or str(value).startswith("/"), "an absolute path"),
    "cpus": (_is_at_least(0.01), "a number of at least 0.01"),
    "memory_bytes": (_is_at_least(MIN_MEMORY_BYTES), f"a number of at least {MIN_MEMORY_BYTES}"),
    "max_processes": (_is_at_least(8), "a number of at least 8"),
    "network": (lambda value: isinstance(value, bool), "True or False"),
}


@frozen(kw_only=True)
class ContainerSettings:
    """The settings of one task's container.

    Attributes:
        service: The default runs no process, not even the image's entry point.
        sidecars: Other containers, which share its network and last as long as it does.
    """

    image: str
    workspace: str | None
    cpus: float | None
    memory_bytes: int | None
    max_processes: int | None = None
    network: bool = False
    service: Service = field(default=Service(entrypoint=()))
    sidecars: Sequence[ContainerSettings] = ()

    @property
    def hostname(self) -> str:
        return self.service.hostname or HOSTNAME

    @property
    def services(self) -> list[Service]:
        return [self.service, *(sidecar.service for sidecar in self.sidecars)]

    @property
    def own_names(self) -> list[str]:
        """The host names that lead to its network's loopback."""
        return [self.hostname, *(name for service in self.services for name in service.names)]

    @property
    def shares_state(self) -> bool:
        """Whether it has sidecars or volumes, which no sandbox saves."""
        return bool(self.sidecars) or any(mount.kind == "volume" for mount in self.service.mounts)

    @property
    def gvisor_gap(self) -> str | None:
        """Say why only a container can run it, if that is so."""
        if self.shares_state:
            return "It has several services or a shared volume, which needs a container."
        if self.service.privileges or self.service.host_paths:
            return "It has access to the host, which needs a container."
        return None


def settings_by_task(**options: Any) -> Callable[[Mapping[str, Any]], ContainerSettings]:
    """Validate options that are values or functions of a task, and return their resolver."""

    def checked(name: str, value: Any) -> Any:
        is_valid, expected = _RULES[name]
        if not is_valid(value):
            raise ValueError(f"{name} must be {expected}, not {value!r}")
        return value

    functions = {name: value for name, value in options.items() if callable(value)}
    fixed = {name: checked(name, value) for name, value in options.items() if name not in functions}
    return lambda task: ContainerSettings(
        **fixed, **{name: checked(name, function(task)) for name, function in functions.items()}
    )


@frozen
class ContainerImage:
    """An image's configuration.

    Attributes:
        digest: Identifies one build of it, with its layers.
        config_digest: Identifies the settings that affect its commands.
        layers_digest: Identifies its layers. Unlike `digest`, it is equal in Docker's two stores.
        is_local: Whether it was built or loaded here, so that another host may have another build.
    """

    digest: str
    config_digest: str
    layers_digest: str
    is_local: bool
    workspace: str
    user: str
    env: Mapping[str, str] = field(repr=False)
    service: Service  # its entry point, its command and its health check

    def for_service(self, service: Service) -> ContainerImage:
        """Return the configuration with the service's user and working directory."""
        user = service.user or self.user
        return evolve(self, user=user, workspace=service.workdir or self.workspace)


class ContainerPaths(Struct):
    """The real paths of a container's workspace, home folder and writable mounts.

    Attributes:
        tmpdir: The program's TMPDIR, or "". It is None in older checkpoints, whose tool needs one.
    """

    workspace: str
    home: str
    mounts: list[str]
    tmpdir: str | None = None


async def prepare(
    send: Send,
    image: ContainerImage,
    settings: ContainerSettings,
    shells: Mapping[str, str],
    *,
    public_folders: Sequence[str],
    tmpdir: str = "",
) -> ContainerPaths:
    """Create a new container's workspace, and replace its shells with the scripts in `shells`.

    Also create `public_folders` and `tmpdir`, in which every user may write.
    """
    paths, _ = await call_tool(
        send, ContainerPaths, operation="prepare", user=image.user, home=image.env.get("HOME", ""),
        workspace=posixpath.normpath(settings.workspace or image.workspace),
        folder=INSTALL_DIR, stand_ins=shells, public_folders=public_folders, tmpdir=tmpdir,
    )  # fmt: skip
    return paths


def container_of(
    send: Send,
    image: ContainerImage,
    service: Service,
    paths: ContainerPaths,
    env: Mapping[str, str],
) -> Container:
    """Describe a prepared container for `start_services`. `env` goes after the service's own."""
    return Container(
        service=service,
        send=send,
        command=command_of(service, image.service),
        cwd=image.workspace,
        user=image.user,
        env={"HOME": paths.home, **env, **service.env},
        health=image.service.health,
    )


def find_program(argument: str, *names: Path | str) -> str:
    """Return the path of the first of these programs that exists, or raise SandboxError."""
    for name in names:
        if path := shutil.which(os.path.expanduser(name)):
            return os.path.abspath(path)
    raise HostUnusable(
        f"cannot find {' or '.join(map(str, names))}. Install it, or pass its path as `{argument}`"
    )


class ProgramTimedOut(SandboxError):
    """A program on the host was killed at its time limit."""


async def run_program(
    *command: object,
    timeout_s: float = COMMAND_TIMEOUT_S,
    with_stderr: bool = False,
    env: Mapping[str, str] | None = None,
    warns_of: str = "",
) -> str:
    """Run a program on the host, and return its stdout or raise SandboxError.

    Args:
        warns_of: What the program's warnings are about. Without it, they are not logged.
    """
    words = list(map(str, command))
    action = next((word for word in words[1:] if not word.startswith("-")), words[-1])
    what = f"{os.path.basename(words[0])} {action}"

    def run() -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            words, stdin=subprocess.DEVNULL, capture_output=True, errors="replace",
            timeout=timeout_s, check=False, start_new_session=True, env=env,
        )  # fmt: skip

    try:
        done = await to_daemon(run)
    except subprocess.TimeoutExpired:
        raise ProgramTimedOut(f"`{what}` did not finish within {timeout_s:g} s") from None
    except (FileNotFoundError, PermissionError) as error:
        raise HostUnusable(f"cannot run `{what}`: {error}") from None
    if done.returncode:
        why = redacted_urls(_COLOR.sub("", done.stderr).strip())
        if len(why) > 2 * SHOWN_CHARS:  # A panic begins with its cause, and a build ends with it.
            why = f"{why[:SHOWN_CHARS]} [...] {why[-SHOWN_CHARS:]}"
        raise SandboxError(f"`{what}` failed: {why}")
    for groups in _WARNING.findall(done.stderr) if warns_of else ():
        warn_once(f"`{what}` warns about {warns_of}: {redacted_urls(''.join(groups))}")
    return (done.stdout + done.stderr * with_stderr).strip()


def container_name(folder: Path, part: str = "") -> str:
    """Return the name of the container of a sandbox's host folder, or of its sidecar or volume."""
    name = f"quiesce-{hashlib.sha256(bytes(folder)).hexdigest()[:24]}"
    return f"{name}.{hashlib.sha256(part.encode()).hexdigest()[:12]}" if part else name


def _health_check(config: Mapping[str, Any]) -> HealthCheck:
    return HealthCheck(
        test=config.get("Test"),
        interval_s=config.get("Interval", 0) / 1e9,
        timeout_s=config.get("Timeout", 0) / 1e9,
        start_period_s=config.get("StartPeriod", 0) / 1e9,
        start_interval_s=config.get("StartInterval", 0) / 1e9,
        retries=config.get("Retries"),
    )


class ContainerEngine:
    """The command line of Podman or Docker.

    Args:
        program: Its name or path, or None for whichever is installed.
    """

    def __init__(self, program: Path | str | None) -> None:
        self.path = find_program("engine", *([program] if program else ["podman", "docker"]))
        self.is_podman = "docker" not in os.path.basename(os.path.realpath(self.path))
        self._images: dict[str, ContainerImage] = {}
        self._pulls = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._failed_pulls: dict[str, tuple[float, SandboxError]] = {}  # each with its expiry

    async def __call__(self, *arguments: object, **options: Any) -> str:
        try:
            return await run_program(self.path, *arguments, **options)
        except SandboxError:
            await self.check()
            raise

    async def start(self, *arguments: object) -> None:
        """Start a container, and log the engine's warnings, such as of a limit that it ignores."""
        env = {name: value for name, value in os.environ.items() if name not in _PROXY_NAMES}
        await self("run", "--detach", *arguments, env=env, warns_of="sandboxes")

    def proxy_flags(self, image: ContainerImage, env: Mapping[str, str]) -> list[str]:
        """Return the flags for `start` by which a container gets no other proxy than `env` has."""
        values = {**image.env, **env}
        flags = [f"--env={name}={values[name]}" for name in _PROXY_NAMES if name in values]
        if self.is_podman:
            return ["--http-proxy=false", *flags]
        # A name without a value unsets the variable, because `start` hides it from the client.
        return [*flags, *(f"--env={name}" for name in _PROXY_NAMES if name not in values)]

    async def build_flags(self) -> list[str]:
        """Return the flags by which both engines build alike."""
        if self.is_podman:
            return ["--format=docker"]  # The OCI format has no SHELL and no HEALTHCHECK.
        # Buildx may keep the image in its builder. The legacy builder keeps failed containers.
        flag = "--load" if "--load" in await self("build", "--help") else "--force-rm"
        return [flag, *(f"--build-arg={name}" for name in _PROXY_NAMES if name in os.environ)]

    async def check(self) -> None:
        """Raise HostUnusable if the engine does not work at all, as without its daemon."""
        try:
            await run_program(self.path, "version")
        except SandboxError as error:
            raise HostUnusable(f"The container engine does not work. {error}") from None

    async def image(self, name: str) -> ContainerImage:
        """Resolve a name once, so that a moving tag cannot change a job. Pull a missing image."""
        async with self._pulls[name]:
            if name not in self._images:
                self._images[name] = await self._find_or_pull(name)
        return self._images[name]

    async def _find_or_pull(self, name: str) -> ContainerImage:
        until_s, failure = self._failed_pulls.get(name, (0.0, None))
        if failure and monotonic() < until_s:
            raise type(failure)(str(failure))
        with contextlib.suppress(SandboxError):
            return await self._inspect(name)
        try:
            await run_program(self.path, "pull", "-q", name, timeout_s=PULL_TIMEOUT_S)
        except SandboxError as error:
            await self.check()
            # The first inspection may have failed by chance.
            with contextlib.suppress(SandboxError):
                return await self._inspect(name)
            failure = image_error(error, f"the image {name}")
            self._failed_pulls[name] = monotonic() + shared_for_s(type(failure)), failure
            raise failure from None
        return await self._inspect(name)

    async def _inspect(self, name: str) -> ContainerImage:
        found = json.loads(await self("image", "inspect", name))[0]
        config = found.get("Config") or {}
        keys = ("Cmd", "Entrypoint", "Env", "User", "WorkingDir")
        used = [config.get(key) or None for key in keys]  # Some engines omit empty values.
        layers = (found.get("RootFS") or {}).get("Layers") or found["Id"]
        return ContainerImage(
            digest=f"sha256:{found['Id'].removeprefix('sha256:')}",
            config_digest=hashlib.sha256(json.dumps(used).encode()).hexdigest()[:32],
            layers_digest=hashlib.sha256(json.dumps(layers).encode()).hexdigest()[:32],
            is_local=all(name.startswith("localhost/") for name in found.get("RepoDigests") or ()),
            workspace=config.get("WorkingDir") or "/",
            user=config.get("User") or "",
            env=dict(pair.partition("=")[::2] for pair in config.get("Env") or ()),
            service=Service(
                entrypoint=config.get("Entrypoint"),
                command=config.get("Cmd"),
                health=_health_check(config.get("Healthcheck") or found.get("Healthcheck") or {}),
            ),
        )

    async def upper_layer(self, container: str) -> str:
        """Return the host folder of a container's writable layer, or "" if it has none."""
        driver = json.loads(await self("inspect", container))[0].get("GraphDriver") or {}
        return str((driver.get("Data") or {}).get("UpperDir", ""))

    def identity(self, folder: Path, part: str = "") -> list[str]:
        """Return the flags by which a sandbox's container is found again."""
        return [f"--name={container_name(folder, part)}", f"--label={LABEL}={folder.parent}"]

    async def create_volume(self, folder: Path, part: str) -> None:
        """Create a volume that belongs to a sandbox's host folder."""
        label = f"--label={LABEL}={folder.parent}"
        await self("volume", "create", label, container_name(folder, part))

    async def remove(self, name: str) -> None:
        """Kill and remove a container and its volumes, if it exists."""
        try:
            await self("rm", "--force", "--volumes", *["--time=0"] * self.is_podman, name)
        except SandboxError as error:
            if "no such container" not in str(error).lower():
                raise

    async def remove_with_parts(self, folder: Path) -> None:
        """Remove the container of a sandbox's host folder, with its sidecars and its volumes."""
        await self._remove_labelled(folder.parent, lambda owners: owners & {container_name(folder)})

    async def remove_orphans(self, scratch: Path) -> None:
        """Remove the labelled containers whose host folder is gone, as after a reboot."""
        await self._remove_labelled(
            scratch, lambda owners: owners - set(map(container_name, scratch.iterdir()))
        )

    async def _remove_labelled(self, scratch: Path, choose: Callable[[set[str]], set[str]]) -> None:
        """Remove the containers and volumes of the sandboxes that `choose` picks by name."""
        label = f"--filter=label={LABEL}={scratch}"
        containers = (await self("ps", "-a", label, "--format={{.Names}}")).split()
        volumes = (await self("volume", "ls", "-q", label)).split()
        owners = {name: name.partition(".")[0] for name in (*containers, *volumes)}
        # A folder is created before its container, so the folders must be listed second.
        chosen = await to_daemon(choose, set(owners.values()))
        for name in sorted(containers, reverse=True):  # A sidecar needs its main container.
            if owners[name] in chosen:
                await self.remove(name)
        if names := [name for name in volumes if owners[name] in chosen]:
            await self("volume", "rm", "--force", *names)
