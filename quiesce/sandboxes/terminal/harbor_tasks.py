"""Reads tasks in Harbor's format. Harbor itself is not needed."""

from __future__ import annotations

import hashlib
import os
import re
import tomllib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, Literal

import msgspec
from attrs import evolve
from msgspec import Meta, Struct, field

from quiesce.sandboxes.backends.engines import MAX_PROCESSES, settings_by_task
from quiesce.sandboxes.backends.failures import warn_once
from quiesce.sandboxes.backends.services import MAIN, HealthCheck, Service
from quiesce.sandboxes.terminal import commands, compose
from quiesce.sandboxes.terminal.harbor_keys import rules_for
from quiesce.util.importing import install_command
from quiesce.util.logs import logger

log = logger("quiesce.sandbox")

FOLDER_FIELD = "harbor_task"  # the field of a task that has the path of its folder
SEPARATE_FIELD = "separate_verifier"  # the field that only a task with a separate verifier has
VERIFIER_FIELD = "harbor_verifier"  # added to a task to start the sandbox of that verifier
NAMES_IN_A_WARNING = 5
# A folder that does not exist. Any other would be copied into a prebuilt image's working directory.
NO_FILES = ".no-files"
_PUBLISHED = "/logs/artifacts"  # an artifact of every task
_IGNORE_FILE = ".harborignore"
_CANARY = re.compile(r"\A([^\S\n]*(<!--.*canary.*-->[^\S\n]*|#.*canary.*)\n)*(\s*\n)?", re.I)
_VARIABLE = re.compile(r"\$\{([^}:]+)(?::-(.*))?\}")
_SYSTEM_PATH = re.compile(
    r"(/usr(/local)?)?/(s?bin|lib(32|64|exec)?|share|etc|dev(?!/shm/)|proc|sys)(/|$)"
)

Positive = Annotated[float, Meta(gt=0)]
Seconds = Annotated[float, Meta(ge=0, le=1e9)]


class PhaseConfig(Struct):
    """The keys that the tables [agent] and [verifier] of task.toml share."""

    timeout_sec: Positive | None = None
    user: str | int | None = None
    network_mode: str | None = None

    @property
    def user_name(self) -> str | None:
        return None if self.user is None else str(self.user)


class HealthConfig(Struct):
    """The table [environment.healthcheck] of task.toml."""

    command: str = ""
    interval_sec: Seconds = 5.0
    timeout_sec: Seconds = 30.0
    start_period_sec: Seconds = 0.0
    start_interval_sec: Seconds = 5.0
    retries: int = 3

    def check(self) -> HealthCheck:
        return HealthCheck(
            test=commands.bash(self.command) if self.command else None,
            interval_s=self.interval_sec,
            timeout_s=int(self.timeout_sec) or None,
            start_period_s=self.start_period_sec,
            start_interval_s=self.start_interval_sec,
            retries=self.retries,
        )


class EnvironmentConfig(Struct):
    """The table [environment] of task.toml."""

    docker_image: str | None = None
    build_timeout_sec: Positive = 600.0
    workdir: str | None = None
    cpus: Positive | None = None
    memory_mb: Positive | None = None
    memory: Annotated[str, Meta(pattern=r"^\d+(\.\d+)?[KMGkmg]$")] | None = None
    env: dict[str, str] = {}
    network_mode: Literal["public", "no-network", "allowlist"] | None = None
    allow_internet: bool = True
    os: str = "linux"
    healthcheck: HealthConfig = field(default_factory=HealthConfig)

    @property
    def network(self) -> str:
        return self.network_mode or ("public" if self.allow_internet else "no-network")

    @property
    def memory_bytes(self) -> int | None:
        size = f"{self.memory_mb}M" if self.memory_mb else self.memory
        return int(float(size[:-1]) * 1024 ** " KMG".index(size[-1].upper())) if size else None


class VerifierConfig(PhaseConfig):
    """The table [verifier] of task.toml."""

    env: dict[str, str] = {}
    environment_mode: str | None = None
    environment: EnvironmentConfig | None = None
    collect: Any = None  # `HarborConfig.hooks` parses it

    @property
    def is_separate(self) -> bool:
        return self.environment_mode == "separate" or self.environment is not None


class CollectHook(Struct):
    """A command that runs after the agent, from [[verifier.collect]]."""

    command: str
    service: str = MAIN
    timeout_sec: Seconds = 60.0
    user: str | int | None = None


class Artifact(Struct):
    """A file or folder that a separate verifier gets from the agent."""

    source: Annotated[str, Meta(min_length=1)]
    destination: str | None = None
    exclude: list[str] = []
    service: str = MAIN

    @property
    def location(self) -> PurePosixPath:
        """Where Harbor stores it among a trial's artifacts, which decides whether two overlap."""
        return PurePosixPath((self.destination or self.source).lstrip("/"))


class HarborConfig(Struct):
    """The keys of task.toml that are applied. `harbor_keys` lists all keys."""

    agent: PhaseConfig = field(default_factory=PhaseConfig)
    verifier: VerifierConfig = field(default_factory=VerifierConfig)
    environment: EnvironmentConfig = field(default_factory=EnvironmentConfig)
    artifacts: Any = None  # `copied_artifacts` parses it
    solution: Any = None  # `run_solution` parses it

    def hooks(self, *, strict: bool = False) -> list[CollectHook]:
        """Return the collect hooks. If they are invalid, return none, or raise ValueError."""
        try:
            return msgspec.convert(self.verifier.collect or [], list[CollectHook], strict=False)
        except ValueError:
            if strict:
                raise
            return []

    def collected_sidecars(self) -> set[str]:
        """Return the services besides the agent's that have hooks, or artifacts to copy."""
        artifacts = self.copied_artifacts() if self.verifier.is_separate else []
        names = {hook.service for hook in self.hooks()} | {each.service for each in artifacts}
        return names - {MAIN}

    def copied_artifacts(self) -> list[Artifact]:
        """Return what a separate verifier gets, in Harbor's order. Raises ValueError."""
        try:
            entries = msgspec.convert(self.artifacts or [], list[str | Artifact])
        except ValueError as error:
            raise ValueError(f"The artifacts in task.toml are invalid: {error}.") from None
        artifacts = [Artifact(entry) if isinstance(entry, str) else entry for entry in entries]
        for artifact in artifacts:
            if ".." in artifact.source.split("/") or not artifact.source.strip("/"):
                raise ValueError(
                    f"The artifact {artifact.source!r} in task.toml is invalid. Name a file or a "
                    "folder below /, without '..'."
                )
        own = {entry.source.rstrip("/") for entry in artifacts if entry.service == MAIN}
        return artifacts if _PUBLISHED in own else [Artifact(_PUBLISHED), *artifacts]


class RefusedTask(Struct, frozen=True):
    """A task that is invalid or needs an unsupported feature. `reason` has complete sentences."""

    name: str
    folder: Path
    reason: str


def tasks(
    folder: str | os.PathLike[str], *, skip_unsupported: bool = False
) -> list[dict[str, Any]]:
    """Return the Harbor tasks in and below a folder, sorted by path, for a `Job`.

    Each is a dict with `name`, `instruction`, `timeout_s`, `user`, the `digest` of its files, and
    the path of its folder in `harbor_task`.

    Args:
        folder: A task's folder, or a folder with tasks at any depth.
        skip_unsupported: Whether to leave out the tasks that are invalid or need an unsupported
            feature. A warning counts and names them.

    Raises:
        ValueError: No task can be played, or some cannot and `skip_unsupported` is false. The
            message names all of them, with their reasons.
    """
    found = read_tasks(folder)
    playable = playable_tasks(found, None if skip_unsupported else "skip_unsupported=True")
    warn_about(found)
    return playable


def read_tasks(folder: str | os.PathLike[str]) -> list[dict[str, Any] | RefusedTask]:
    """Return each task in and below a folder, or why it is refused, sorted by path.

    Raises ValueError if there is no task.
    """
    root = Path(folder).expanduser().resolve()
    found: list[dict[str, Any] | RefusedTask] = []
    for path in _task_folders(root) if root.is_dir() else ():
        name = path.name if path == root else path.relative_to(root).as_posix()
        try:
            found.append(_task(path, name))
        except (ValueError, OSError) as error:
            # Without the folder's path, tasks with the same problem have the same reason.
            found.append(RefusedTask(name, path, str(error).replace(f"{path}/", "")))
    if not found:
        raise ValueError(
            f"{folder} has no Harbor tasks. Each is a folder with task.toml, instruction.md and "
            "tests/test.sh."
        )
    return found


def playable_tasks(
    found: Sequence[dict[str, Any] | RefusedTask], skip_option: str | None
) -> list[dict[str, Any]]:
    """Return the tasks that are not refused.

    Args:
        skip_option: The option that would skip the others, or None if the user has given it.

    Raises:
        ValueError: All tasks are refused, or some are and must not be skipped.
    """
    playable = [task for task in found if isinstance(task, dict)]
    refused = [(task.name, task.reason) for task in found if isinstance(task, RefusedTask)]
    if not playable:
        raise ValueError(f"No task can be played.\n{by_reason(refused)}")
    if refused and skip_option:
        raise ValueError(
            f"{len(refused):,} of {len(found):,} tasks cannot be played.\n{by_reason(refused)}\n"
            f"Pass {skip_option} to play the others."
        )
    return playable


def warn_about(found: Sequence[dict[str, Any] | RefusedTask]) -> None:
    """Log the tasks that are skipped, and what the others ask for in vain."""
    if refused := [(task.name, task.reason) for task in found if isinstance(task, RefusedTask)]:
        log.warning("Skipping %d of %d tasks.\n%s", len(refused), len(found), by_reason(refused))
    playable = (task for task in found if isinstance(task, dict))
    if ignored := [(task["name"], text) for task in playable for text in warnings_of(task)]:
        log.warning("Parts of some tasks are ignored.\n%s", by_reason(ignored, NAMES_IN_A_WARNING))


def warnings_of(task: Mapping[str, Any]) -> Iterator[str]:
    """Yield a message for each part of a playable task that is ignored."""
    folder = Path(task[FOLDER_FIELD])
    for key, rule in dict(rules_for(_toml(folder))).items():
        if rule.treatment == "warned":
            yield f"{key} is ignored. {rule.text}"
    config = config_of(task)
    if config.verifier.environment_mode not in (None, "shared", "separate"):
        yield 'verifier.environment_mode is ignored. Set it to "shared" or "separate".'
    try:
        config.hooks(strict=True)
    except ValueError as error:
        yield f"verifier.collect is ignored, because it is invalid: {error}."
    if named := config.collected_sidecars():
        services = project_of(*environment_of(task)).main.services
        for name in sorted(named - {service.name for service in services}):
            yield f"The service {name} is ignored. It does not run, but task.toml names it."
    if (folder / "trajectory.json").is_file():
        yield "trajectory.json is ignored. The agent starts without that earlier conversation."


def by_reason(reasons: Iterable[tuple[str, str]], max_names: int | None = None) -> str:
    """Format pairs of a task's name and a reason, so that each reason appears once."""
    names = defaultdict[str, list[str]](list)
    for name, reason in reasons:
        names[reason].append(name)
    lines = []
    for reason, group in names.items():
        shown = group[:max_names]
        rest = f" and {len(group) - len(shown):,} more" if shown != group else ""
        lines += [f"  {', '.join(shown)}{rest}", f"    {reason}"]
    return "\n".join(lines)


def has_tasks(folder: Path) -> bool:
    return any(_task_folders(folder))


def _task_folders(folder: Path) -> Iterator[Path]:
    if (folder / "task.toml").exists() or (folder / "instruction.md").exists():
        yield folder
        return
    for path in sorted(folder.iterdir()):
        is_cycle = folder.resolve().is_relative_to(path.resolve())
        if path.is_dir() and not path.name.startswith(".") and not is_cycle:
            yield from _task_folders(path)


def _task(folder: Path, name: str) -> dict[str, Any]:
    config = config_of({FOLDER_FIELD: folder})
    if needs := list(dict.fromkeys(_unsupported_features(folder, config))):
        raise _unsupported(" and ".join(needs))
    _check_containers(folder / "environment", config.environment)
    if config.verifier.is_separate:
        _check_separate_verifier(folder, config)
    if not has_bundled_tests(folder, config):
        _check_test_script(folder / "tests" / "test.sh")
    if not (instruction := _CANARY.sub("", _text(folder / "instruction.md"))).strip():
        raise ValueError(f"{folder / 'instruction.md'} is empty. Write the task in it.")
    resolved(config.verifier.env)
    return {
        "name": name,
        "instruction": instruction,
        "timeout_s": config.agent.timeout_sec,
        "user": config.agent.user_name,
        "digest": digest_of(folder, "task.toml", "environment/**/*", "tests/**/*"),
        FOLDER_FIELD: str(folder),
        **({SEPARATE_FIELD: True} if config.verifier.is_separate else {}),
    }


def _unsupported_features(folder: Path, config: HarborConfig) -> Iterator[str]:
    yield from (rule.text for _, rule in rules_for(_toml(folder)) if rule.treatment == "refused")
    environments = [config.environment]
    networks = {config.environment.network, config.agent.network_mode}
    if config.verifier.is_separate:
        environments.append(_verifier_environment(folder, config)[1])
    else:
        networks.add(config.verifier.network_mode)
    if any(environment.os.lower() != "linux" for environment in environments):
        yield "Windows"
    if "allowlist" in networks | {environment.network for environment in environments}:
        yield "a network allowlist"
    elif len(networks - {None}) > 1:
        yield "another network mode for the agent or the verifier"


def _check_test_script(path: Path) -> None:
    _text(path, errors="replace")
    if path.read_bytes().partition(b"\n")[0].endswith(b"\r"):
        raise ValueError(f"{path} has Windows line endings, so it cannot run. Convert them.")
    ignored_files(path.parent)  # Its errors must come before the agent runs.


def _check_separate_verifier(folder: Path, config: HarborConfig) -> None:
    if config.verifier.environment_mode not in (None, "separate"):
        raise ValueError(
            'With [verifier.environment] in task.toml, environment_mode must be "separate". '
            "Remove one of them."
        )
    _check_containers(*_verifier_environment(folder, config))
    config.copied_artifacts()


def environment_of(task: Mapping[str, Any]) -> tuple[Path, EnvironmentConfig]:
    """Return the build folder and the settings of a task's sandbox, or of its verifier's."""
    config = config_of(task)
    folder = Path(task[FOLDER_FIELD])
    if task.get(VERIFIER_FIELD):
        return _verifier_environment(folder, config)
    return folder / "environment", config.environment


def has_bundled_tests(folder: Path, config: HarborConfig) -> bool:
    """Return whether a task's verifier has an image of its own, which then contains the tests."""
    own = config.verifier.environment
    has_image = bool(own and own.docker_image) or is_build_folder(folder / "tests")
    return config.verifier.is_separate and has_image


def is_build_folder(folder: Path) -> bool:
    return (folder / "Dockerfile").is_file() or (folder / compose.FILE).is_file()


def _verifier_environment(folder: Path, config: HarborConfig) -> tuple[Path, EnvironmentConfig]:
    """Choose a separate verifier's image as Harbor does: its own, tests/Dockerfile, the agent's."""
    own = config.verifier.environment
    if has_bundled_tests(folder, config):
        image = own.docker_image if own else None
        context = folder / ("tests" if is_build_folder(folder / "tests") else NO_FILES)
    else:
        image = config.environment.docker_image
        context = folder / "environment"
    settings = own or config.environment
    changes: dict[str, Any] = {
        "docker_image": image,
        "network_mode": config.verifier.network_mode or settings.network,
        "healthcheck": {},
    }
    try:
        return context, msgspec.convert(msgspec.to_builtins(settings) | changes, EnvironmentConfig)
    except ValueError as error:
        raise ValueError(f"The verifier's settings in task.toml are invalid: {error}.") from None


def ignored_files(folder: Path) -> set[Path]:
    """Return the paths below a folder that .harborignore files exclude, as .gitignore would."""
    rule_files = sorted(folder.rglob(_IGNORE_FILE), key=lambda path: len(path.parts))
    if not rule_files:
        return set()
    try:
        from pathspec import GitIgnoreSpec
    except ModuleNotFoundError:
        raise ValueError(
            f"{rule_files[0]} needs pathspec. Install it with: {install_command('server')}"
        ) from None
    specs = {file.parent: GitIgnoreSpec.from_lines(_text(file).splitlines()) for file in rule_files}
    ignored = set(rule_files)
    paths = sorted(folder.rglob("*"))  # A folder comes before its contents.
    for path in paths:
        is_ignored = False
        for base, spec in specs.items():
            if base in path.parents:
                name = path.relative_to(base).as_posix() + ("/" if path.is_dir() else "")
                if (matches := spec.check_file(name).include) is not None:
                    is_ignored = matches
        if is_ignored or path.parent in ignored:
            ignored.add(path)
    return ignored | {path for path in paths if Path(os.path.realpath(path)) in ignored}


def _check_containers(folder: Path, config: EnvironmentConfig) -> None:
    check_environment(folder, config.docker_image)
    for warning in project_of(folder, config).warnings:
        warn_once(f"A task's {compose.FILE} does not work as under Compose. {warning}")


def project_of(folder: Path, config: EnvironmentConfig) -> compose.Project:
    """Return the containers of a task's `environment` folder. Raises ValueError."""
    settings = settings_by_task(
        image=config.docker_image or compose.BUILT,
        workspace=config.workdir,
        cpus=config.cpus,
        memory_bytes=config.memory_bytes,
        max_processes=MAX_PROCESSES,
        network=config.network == "public",
    )
    service = Service(command=compose.KEEPALIVE, env=resolved(config.env))
    main = evolve(settings({}), service=service)
    project = compose.Project(main)
    if (folder / compose.FILE).exists():
        project = compose.read_project(folder, main)
    service = evolve(project.main.service, task_health=config.healthcheck.check())
    return evolve(project, main=evolve(project.main, service=service))


def check_environment(folder: Path, image: str | None) -> None:
    """Raise ValueError unless a task's `environment` folder describes a container.

    The links in it, and in the tests beside it, must also work in that container.
    """
    dockerfile = folder / "Dockerfile"
    if not (image or dockerfile.exists() or (folder / compose.FILE).exists()):
        raise ValueError(f"{dockerfile} is missing. Add it, or set docker_image in task.toml.")
    if not (image and dockerfile.exists()):  # otherwise the folder is not used
        _check_links(folder)
    for tests in (folder.parent / "tests", *folder.parent.glob("steps/*/tests")):
        _check_links(tests)


def _check_links(folder: Path) -> None:
    """Raise ValueError if a link leads to a file of the host that the folder's copy would lack.

    A link that dangles on the host, or leads to a system folder, is meant for the sandbox.
    """
    for link in folder.rglob("*"):
        if not (link.is_symlink() and os.path.exists(link)) or link == folder / "Dockerfile":
            continue
        target = link.readlink()
        if target.is_absolute():
            works = bool(_SYSTEM_PATH.match(str(target)))
        else:
            works = Path(os.path.abspath(link.parent / target)).is_relative_to(
                os.path.abspath(folder)
            )
        if not works:
            raise ValueError(
                f"{link} is a link to {target}, which the sandbox will not have. Replace the link "
                "with its target, for example by copying the tasks with `cp -rL`."
            )


def _unsupported(feature: str) -> ValueError:
    return ValueError(f"The task needs {feature}, which quiesce does not support.")


def _text(path: Path, errors: str = "strict") -> str:
    try:
        return path.read_text("utf-8-sig", errors)
    except OSError as error:
        raise ValueError(f"Cannot read {path} ({error.strerror}). A task needs it.") from None
    except UnicodeError:
        raise ValueError(f"{path} is not UTF-8. Save it in that encoding.") from None


def config_of(task: Mapping[str, Any]) -> HarborConfig:
    """Read a task's task.toml. Raises ValueError."""
    if FOLDER_FIELD not in task:
        raise ValueError(
            "This task is not from quiesce.harbor.tasks(), so it names no image. Give the agent "
            "an image, or a sandbox such as ContainerSandbox(image)."
        )
    folder = Path(task[FOLDER_FIELD])
    try:
        return msgspec.convert(_toml(folder), HarborConfig, strict=False)
    except msgspec.ValidationError as error:
        raise ValueError(f"{folder / 'task.toml'} is invalid: {error}.") from None


def _toml(folder: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(_text(path := folder / "task.toml"))
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"{path} is invalid: {error}.") from None


def digest_of(folder: Path, *patterns: str) -> str:
    """Hash the names, contents and execute bits of a folder's files that match the patterns."""
    digest = hashlib.sha256()
    for path in sorted(path for pattern in patterns for path in folder.glob(pattern)):
        if path.is_file() and "__pycache__" not in path.parts:
            with path.open("rb") as file:
                content = hashlib.file_digest(file, "sha256").digest()
            name, is_executable = str(path.relative_to(folder)), path.stat().st_mode & 0o100
            digest.update(repr((name, is_executable, content)).encode())
    return digest.hexdigest()[:32]


def resolved(env: Mapping[str, str]) -> dict[str, str]:
    """Replace values of the form `${NAME}` or `${NAME:-default}` with the host's variables."""
    values = dict(env)
    for name, text in env.items():
        if found := _VARIABLE.fullmatch(text):
            if (value := os.environ.get(found[1], found[2])) is None:
                raise ValueError(
                    f"A task's task.toml uses the environment variable {found[1]}, which is not "
                    "set. Set it."
                )
            values[name] = value
    return values
