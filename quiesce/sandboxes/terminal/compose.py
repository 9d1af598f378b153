"""Turns a Harbor task's Compose file into the services that quiesce runs.

Harbor puts its own definition of `main` under that file, and sets the variables that it may use.
"""

from __future__ import annotations

import graphlib
import ipaddress
import math
import os
import platform
import posixpath
import re
import shlex
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations
from pathlib import Path

from attrs import evolve, field, frozen

from quiesce.sandboxes.backends.engines import MAX_PROCESSES, ContainerSettings, settings_by_task
from quiesce.sandboxes.backends.services import MAIN, Condition, HealthCheck, Mount, Service
from quiesce.sandboxes.terminal.compose_file import (
    BuildSpec,
    ComposeSpec,
    EnvFileSpec,
    HealthSpec,
    Interpolation,
    ServiceSpec,
    Variables,
    VolumeSpec,
    Words,
    read_env_file,
    read_spec,
)

FILE = "docker-compose.yaml"
ACCESS_VARIABLE = "QUIESCE_HOST_ACCESS"  # lists the keys and host paths that tasks may use
KEEPALIVE = ("sh", "-c", "sleep infinity")  # Harbor's command for `main`
BUILT = "localhost/built"  # stands for the image of a service that has yet to be built
_LOG_FOLDERS = {
    "VERIFIER_LOGS": "/logs/verifier",
    "AGENT_LOGS": "/logs/agent",
    "ARTIFACTS": "/logs/artifacts",
}
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
_SECONDS = {"h": 3600, "m": 60, "s": 1, "ms": 1e-3, "us": 1e-6, "ns": 1e-9}
_TMPFS_OPTION = re.compile(r"r[ow]|(no)?(exec|suid)|nodev|(size|mode|uid|gid|nr_inodes)=\w+")


@frozen
class ServiceBuild:
    """How to build a service's image."""

    context: Path
    recipe: bytes
    flags: Sequence[str] = field(default=(), repr=False)


@frozen
class Project:
    """The containers of a task.

    Attributes:
        main: The agent's container, with the others as its sidecars.
        builds: By service. They replace the image in its settings.
        warnings: What does not work as under Compose.
    """

    main: ContainerSettings
    builds: Mapping[str, ServiceBuild] = field(factory=dict)
    warnings: Sequence[str] = ()


def read_project(folder: Path, main: ContainerSettings) -> Project:
    """Apply the Compose file of a task's `environment` folder to the settings from its task.toml.

    Raises:
        ValueError: The file is invalid, or needs a feature that is unsupported or not allowed.
    """
    try:
        return _Reader(folder, main).project()
    except (ValueError, OSError) as error:
        raise ValueError(f"Cannot use {folder / FILE}: {error}.") from None


class _Reader:
    """Reads one Compose file. Its methods raise ValueError."""

    def __init__(self, folder: Path, main: ContainerSettings) -> None:
        self._folder = folder.resolve()
        self._task_folder = folder.parent.resolve()  # `folder` may be a link that leads out of it.
        self._main = main
        self._allowed = [word.strip() for word in os.environ.get(ACCESS_VARIABLE, "").split(",")]
        self._warnings: list[str] = []
        variables = {**os.environ, **main.service.env, **self._harbor_variables()}
        self._fill = Interpolation(variables)
        if (folder / ".env").is_file():
            self._fill.variables = read_env_file(self._path(".env"), self._fill) | variables
        self._spec: ComposeSpec = read_spec(self._path(FILE), self._fill)
        services = {MAIN: ServiceSpec(), **self._spec.services}
        self._services = {n: spec for n, spec in services.items() if n == MAIN or not spec.profiles}

    def _harbor_variables(self) -> dict[str, str]:
        main = self._main
        variables = {
            "CONTEXT_DIR": str(self._folder),
            "MAIN_IMAGE_NAME": BUILT,
            "CPUS": f"{main.cpus:g}" if main.cpus else "",
            "MEMORY": f"{main.memory_bytes >> 20}M" if main.memory_bytes else "",
            # Harbor's own converter writes this one, though Harbor 0.26 no longer sets it.
            "TEST_DIR": main.service.env.get("TEST_DIR", "/tests"),
        }
        if main.image != BUILT:
            variables["PREBUILT_IMAGE_NAME"] = main.image
        for name, path in _LOG_FOLDERS.items():
            variables[f"HOST_{name}_PATH"] = variables[f"ENV_{name}_PATH"] = path
        return variables

    def project(self) -> Project:
        mounts = self._shared({name: self._mounts(spec) for name, spec in self._services.items()})
        has_network = self._has_network()
        main, *sidecars = containers = [
            self._container(name, spec, mounts[name], has_network=has_network)
            for name, spec in self._services.items()
        ]
        self._check_together([container.service for container in containers])
        builds = self._builds()
        for name in sorted(self._fill.unset):
            self._warnings.append(f"The variable {name} is not set, so it counts as empty.")
        return Project(evolve(main, sidecars=sidecars), builds, self._warnings)

    # -- access to the host --------------------------------------------------------------------

    def _is_own(self, path: Path) -> bool:
        return path.is_relative_to(self._task_folder)

    def _path(self, name: str, start: Path | None = None) -> Path:
        """Resolve a host path, which must be in the task's folder unless the user allows it."""
        path = Path(os.path.realpath((start or self._folder) / os.path.expanduser(name)))
        allowed = [Path(word).resolve() for word in self._allowed if word.startswith("/")]
        if not (self._is_own(path) or any(map(path.is_relative_to, allowed))):
            raise _not_allowed(f"the host's path {path}", str(path))
        return path

    def _privileges(self, spec: ServiceSpec) -> list[str]:
        flags = {
            "privileged": ["--privileged"] * spec.privileged,
            "cap_add": [f"--cap-add={name}" for name in spec.cap_add],
            "devices": [f"--device={device}" for device in spec.devices],
            "security_opt": [f"--security-opt={option}" for option in spec.security_opt],
        }
        if refused := [key for key in flags if flags[key] and key not in self._allowed]:
            raise _not_allowed(" and ".join(refused), ",".join(refused))
        return [flag for group in flags.values() for flag in group]

    # -- one service ---------------------------------------------------------------------------

    def _container(
        self, name: str, spec: ServiceSpec, mounts: list[Mount], *, has_network: bool
    ) -> ContainerSettings:
        machine = _ARCHITECTURES.get(platform.machine(), platform.machine())
        if spec.platform and spec.platform.split("/")[:2] not in (["linux"], ["linux", machine]):
            raise ValueError(f"{name} needs the platform {spec.platform}, not linux/{machine}")
        if spec.deploy.resources.reservations:
            self._warnings.append("Reservations of CPU and memory are not applied.")
        service = self._service(name, spec, mounts)
        limits = spec.deploy.resources.limits
        cpus = float(limits.cpus or spec.cpus or 0) or None
        memory_bytes = _bytes(limits.memory or spec.mem_limit) or None
        pids = limits.pids or spec.pids_limit or MAX_PROCESSES
        base = self._main if name == MAIN else None
        settings = settings_by_task(
            image=spec.image or (base.image if base else BUILT),
            workspace=(base and base.workspace) or service.workdir or None,
            cpus=cpus or (base and base.cpus),
            memory_bytes=memory_bytes or (base and base.memory_bytes),
            max_processes=pids if pids > 0 else None,
            network=has_network,
        )
        return evolve(settings({}), service=service)

    def _service(self, name: str, spec: ServiceSpec, mounts: list[Mount]) -> Service:
        is_main = name == MAIN
        command = _command(spec.command)
        policy, _, most = spec.restart.partition(":")
        if is_main and policy != "no":
            self._warnings.append("`restart` is not applied to the service main.")
        if spec.ports:
            self._warnings.append("`ports` are not published on the host.")
        if spec.dns and len(self._services) > 1:
            raise ValueError(f"quiesce supports dns only with one service, and {name} sets it")
        return Service(
            name=name,
            entrypoint=_command(spec.entrypoint),
            command=KEEPALIVE if command is None and is_main else command,
            env={**self._environment(spec), **(self._main.service.env if is_main else {})},
            user=spec.user,
            workdir=spec.working_dir and _inside(spec.working_dir),
            waits_for_input=spec.stdin_open or spec.tty,
            max_restarts=0 if is_main or policy == "no" else float(most or math.inf),
            restarts_always=policy != "on-failure",
            health=_health(spec.healthcheck),
            after=self._dependencies(name, spec),
            ports=frozenset(_ports(spec)),
            hostname=spec.hostname or "",
            names=list(dict.fromkeys(self._names(name, spec))),
            hosts=list(_hosts(spec.extra_hosts)),
            nameservers=[str(ipaddress.ip_address(address)) for address in _listed(spec.dns)],
            mounts=mounts,
            privileges=self._privileges(spec),
        )

    def _variables(self, given: Variables) -> dict[str, str]:
        """Return a mapping or a list of variables. One without a value gets the host's."""
        if isinstance(given, list):
            pairs = (item.partition("=") for item in given)
            given = {name: value if equals else None for name, equals, value in pairs}
        host = self._fill.variables
        return {
            name: host[name] if value is None else value
            for name, value in given.items()
            if value is not None or name in host
        }

    def _environment(self, spec: ServiceSpec) -> dict[str, str]:
        env: dict[str, str] = {}
        for item in [spec.env_file] if isinstance(spec.env_file, str) else spec.env_file:
            file = EnvFileSpec(item) if isinstance(item, str) else item
            if (path := self._path(file.path)).exists() or file.required:
                env |= read_env_file(path, self._fill)
        return env | self._variables(spec.environment)

    def _dependencies(self, name: str, spec: ServiceSpec) -> dict[str, Condition]:
        implied = [link.partition(":")[0] for link in spec.links]
        after: dict[str, Condition] = dict.fromkeys([*implied, *spec.depends_on], "service_started")
        for other, how in spec.depends_on.items() if isinstance(spec.depends_on, dict) else ():
            after[other] = how.condition
            if other not in self._services and not how.required:
                del after[other]
        if missing := sorted(after.keys() - self._services.keys()):
            raise ValueError(f"{name} depends on {missing[0]}, which is not one of its services")
        return after

    def _names(self, name: str, spec: ServiceSpec) -> Iterator[str]:
        yield from filter(None, (name, spec.container_name, spec.hostname))
        for attachment in spec.networks.values() if isinstance(spec.networks, dict) else ():
            yield from attachment.aliases if attachment else ()
        links = (link.partition(":") for other in self._services.values() for link in other.links)
        yield from (alias for service, _, alias in links if service == name and alias)

    def _builds(self) -> dict[str, ServiceBuild]:
        builds = {}
        for name, spec in self._services.items():
            build = spec.build
            if name == MAIN and self._main.image != BUILT:
                build = build if spec.image not in ("", self._main.image) else None
            elif name == MAIN and (
                spec.image in ("", BUILT) or (self._folder / "Dockerfile").exists()
            ):
                build = build or BuildSpec()
            if build:
                builds[name] = self._build(BuildSpec(build) if isinstance(build, str) else build)
        by_image = {self._services[name].image: build for name, build in builds.items()}
        for name, spec in self._services.items():
            if name != MAIN and name not in builds:
                if spec.image in ("", BUILT) and spec.image not in by_image.keys() - {""}:
                    raise ValueError(f"the service {name} has neither an image nor a build")
                if spec.image in by_image:
                    builds[name] = by_image[spec.image]
        return builds

    def _build(self, spec: BuildSpec) -> ServiceBuild:
        context = self._path(spec.context)
        if spec.dockerfile_inline is None:
            recipe = self._path(spec.dockerfile, context).read_bytes()
        else:
            recipe = spec.dockerfile_inline.encode()
        flags = [f"--build-arg={k}={value}" for k, value in self._variables(spec.args).items()]
        return ServiceBuild(
            context, recipe, flags + [f"--target={spec.target}"] * bool(spec.target)
        )

    # -- mounts --------------------------------------------------------------------------------

    def _mounts(self, spec: ServiceSpec) -> list[Mount]:
        mounts = [self._volume(_long_form(volume)) for volume in spec.volumes]
        for item in _listed(spec.tmpfs):
            target, _, options = item.partition(":")
            mounts.append(_tmpfs(target, options.split(",")))
        if spec.shm_size:
            mounts.append(_tmpfs("/dev/shm", [f"size={_bytes(spec.shm_size)}"]))
        for mount in mounts:
            if re.fullmatch(r"/|/(\.quiesce.*|(proc|sys)(/.*)?)", mount.target):
                raise ValueError(f"quiesce does not support a mount on {mount.target}")
        return list({mount.target: mount for mount in mounts}.values())

    def _volume(self, spec: VolumeSpec) -> Mount:
        target, access = _inside(spec.target), "ro" if spec.read_only else "rw"
        if spec.type == "tmpfs":
            size = spec.tmpfs.size and f"size={_bytes(spec.tmpfs.size)}"
            mode = spec.tmpfs.mode and f"mode={spec.tmpfs.mode.removeprefix('0o')}"
            return _tmpfs(target, [access, size, mode])
        if spec.type == "volume" or spec.source in _LOG_FOLDERS.values():
            if spec.type == "volume" and spec.source not in ("", *self._spec.volumes):
                raise ValueError(f"the volume {spec.source} is not declared")
            return Mount("volume", target, spec.source, access)
        source = self._path(spec.source)
        if re.search("[:,]", str(source)):
            raise ValueError(f"the path {source} cannot be mounted, because it has a `:` or a `,`")
        if self._is_own(source) and not source.exists():  # Compose would create an empty folder.
            return Mount("volume", target, str(source), access)
        is_copy = self._is_own(source) and access == "rw"
        return Mount("copy" if is_copy else "bind", target, str(source), access)

    def _shared(self, mounts: dict[str, list[Mount]]) -> dict[str, list[Mount]]:
        """Give a volume to each folder that several mounts share, and to no other."""
        for path in _LOG_FOLDERS.values():
            if all(mount.target != path for mount in mounts[MAIN]):
                mounts[MAIN].append(Mount("volume", path, path))
        everything = [mount for own in mounts.values() for mount in own]
        uses = Counter(mount.source for mount in everything if mount.source)
        copied = {mount.source for mount in everything if mount.kind == "copy"}
        shared = {source for source in copied if uses[source] > 1 and os.path.isdir(source)}
        paths = [mount for mount in everything if mount.kind in ("bind", "copy")]
        for one, other in combinations(paths, 2):
            is_one_volume = one.source == other.source in shared
            overlap = os.path.commonpath([one.source, other.source]) in (one.source, other.source)
            if overlap and "copy" in (one.kind, other.kind) and not is_one_volume:
                self._warnings.append("Mounts of overlapping paths do not share their changes.")
        unfilled = set(shared)
        result: dict[str, list[Mount]] = {name: [] for name in mounts}
        for name, own in mounts.items():
            for mount in own:
                if mount.source in shared:
                    result[name].append(evolve(mount, kind="volume"))
                    if mount.kind == "copy" and mount.source in unfilled:
                        unfilled.remove(mount.source)
                        result[name].append(mount)
                elif mount.kind != "volume" or uses[mount.source] > 1 or mount.options == "ro":
                    result[name].append(mount)
                elif mount.target not in _LOG_FOLDERS.values() or name != MAIN:
                    # A new volume has the image's files, so the image's own folder is as good.
                    result[name].append(Mount("folder", mount.target))
        return result

    # -- the network ---------------------------------------------------------------------------

    def _has_network(self) -> bool:
        """Return whether the services reach the outside. All must fit into one network."""
        networks, outside = {}, set()
        for name, spec in self._services.items():
            mode = spec.network_mode
            if mode == "host":
                raise ValueError(f"{name} asks for the host's network, which no sandbox gets")
            if mode.removeprefix("service:") in self._services and mode.startswith("service:"):
                continue
            if mode not in ("", "none", "bridge"):
                raise ValueError(f"quiesce does not support network_mode {mode} in {name}")
            networks[name] = set() if mode else set(spec.networks or ["default"])
            declared = [self._spec.networks.get(network) for network in networks[name]]
            outside.add(mode == "bridge" or any(not (n and n.internal) for n in declared))
        for one, other in combinations(networks, 2):
            if not networks[one] & networks[other] or len(outside) > 1:
                raise ValueError(
                    f"its networks keep {one} and {other} apart, or let only some services reach "
                    "the outside. quiesce puts all services in one network"
                )
        return self._main.network and outside == {True}

    def _check_together(self, services: Sequence[Service]) -> None:
        for one, other in combinations(services, 2):
            if both := one.ports & other.ports:
                raise ValueError(
                    f"{one.name} and {other.name} both use port {min(both)}, and quiesce gives all "
                    "services the same address"
                )
        try:
            graphlib.TopologicalSorter({one.name: one.after for one in services}).prepare()
        except graphlib.CycleError as error:
            raise ValueError(f"depends_on has the cycle {', '.join(error.args[1])}") from None


def _not_allowed(what: str, words: str) -> ValueError:
    return ValueError(
        f"it asks for {what}, which gives the task access to the host. If you trust the task, add "
        f"{words} to the comma-separated list in {ACCESS_VARIABLE}"
    )


def _listed(words: Words) -> list[str]:
    return [words] if isinstance(words, str) else words


def _command(words: Words | None) -> list[str] | None:
    return shlex.split(words) if isinstance(words, str) else words


def _inside(path: str) -> str:
    if not re.fullmatch(r"/[^:,]*", path):
        raise ValueError(f"{path!r} must be an absolute path without a `:` or a `,`")
    return posixpath.normpath("/" + path.lstrip("/"))


def _bytes(size: str) -> int:
    if not (found := re.fullmatch(r"(\d+(?:\.\d+)?) ?([kmg]?)i?b?", size.lower() or "0")):
        raise ValueError(f"{size!r} is not a size such as 512m")
    return int(float(found[1]) * 2 ** (10 * " kmg".index(found[2] or " ")))


def _seconds(duration: str) -> float | None:
    part = r"(\d+(?:\.\d+)?)(h|ms|us|ns|m|s)"
    if not re.fullmatch(f"({part})*|0", duration):
        raise ValueError(f"{duration!r} is not a duration such as 1m30s")
    return sum(float(n) * _SECONDS[unit] for n, unit in re.findall(part, duration)) or None


def _health(spec: HealthSpec) -> HealthCheck:
    test = ["CMD-SHELL", spec.test] if isinstance(spec.test, str) else spec.test
    if test and test != ["NONE"] and not (test[0] in ("CMD", "CMD-SHELL") and test[1:]):
        raise ValueError(
            "the test of a healthcheck must be NONE, or CMD or CMD-SHELL and a command"
        )
    return HealthCheck(
        test=["NONE"] if spec.disable else test,
        interval_s=_seconds(spec.interval),
        timeout_s=_seconds(spec.timeout),
        start_period_s=_seconds(spec.start_period),
        start_interval_s=_seconds(spec.start_interval),
        retries=spec.retries,
    )


def _ports(spec: ServiceSpec) -> Iterator[int]:
    """Yield the TCP ports that a service declares."""
    for port in [*spec.ports, *spec.expose]:
        text = port if isinstance(port, str) else f"{port.get('target')}/{port.get('protocol', '')}"
        if not (found := re.fullmatch(r"(?:.*:)?(\d{1,5})(?:-(\d{1,5}))?(?:/(\w*))?", text)):
            raise ValueError(f"{text!r} is not a port")
        if found[3] in (None, "", "tcp"):
            yield from range(int(found[1]), int(found[2] or found[1]) + 1)


def _hosts(given: list[str] | dict[str, str]) -> Iterator[str]:
    for item in given if isinstance(given, list) else map("=".join, given.items()):
        if not (found := re.fullmatch(r"([\w.-]+)[:=]\[?([\da-fA-F.:]+)\]?", item)):
            raise ValueError(f"{item!r} in extra_hosts must be a name and an IP address")
        yield f"{ipaddress.ip_address(found[2])}\t{found[1]}"


def _long_form(volume: str | VolumeSpec) -> VolumeSpec:
    if not isinstance(volume, str):
        return volume
    if ":" not in volume:
        return VolumeSpec(volume)
    source, target, *rest = volume.split(":", 2)
    options = set(rest[0].split(",")) if rest else set()
    if unknown := options - {"ro", "rw", "z", "Z", "cached", "consistent", "delegated"}:
        raise ValueError(f"quiesce does not support the option {min(unknown)} of a volume")
    is_path = source.startswith((".", "/", "~"))
    return VolumeSpec(target, "bind" if is_path else "volume", source, "ro" in options)


def _tmpfs(target: str, options: Sequence[str]) -> Mount:
    given = list(filter(None, options))
    if unknown := [option for option in given if not _TMPFS_OPTION.fullmatch(option)]:
        raise ValueError(f"quiesce does not support the option {unknown[0]} of a tmpfs")
    defaults = [] if {"exec", "noexec"} & set(given) else ["noexec"]  # as in Docker
    return Mount("tmpfs", _inside(target), options=",".join([*defaults, *given]))
