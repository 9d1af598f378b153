"""Reads tasks in Harbor's format. Harbor itself is not needed."""

from __future__ import annotations

import hashlib
import os
import re
import tomllib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from attrs import evolve
from msgspec import Meta, Struct, field

from quiesce.fsm.ports.logs import logger
from quiesce.participants.sandbox.engines import MAX_PROCESSES, settings_by_task
from quiesce.participants.sandbox.failures import warn_once
from quiesce.participants.sandbox.services import Service
from quiesce.participants.terminal import compose

log = logger("quiesce.sandbox")

FOLDER_FIELD = "harbor_task"  # the field of a task that has the path of its folder
_CANARY = re.compile(r"\A([ \t]*(<!--.*canary.*-->|#.*canary.*)[ \t]*\n)*([ \t]*\n)*", re.I)
_VARIABLE = re.compile(r"\$\{([^}:]+)(?::-(.*))?\}")
_SYSTEM_PATH = re.compile(
    r"(/usr(/local)?)?/(s?bin|lib(32|64|exec)?|share|etc|dev(?!/shm/)|proc|sys)(/|$)"
)

Positive = Annotated[float, Meta(gt=0)]


class PhaseConfig(Struct):
    """The table [agent] or [verifier] of task.toml."""

    timeout_sec: Positive | None = None
    user: str | int | None = None
    env: dict[str, str] = {}
    network_mode: str | None = None
    environment_mode: str | None = None
    environment: Any = None

    @property
    def user_name(self) -> str | None:
        return None if self.user is None else str(self.user)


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
    gpus: int | None = None
    healthcheck: Any = None
    mcp_servers: Any = None

    @property
    def network(self) -> str:
        return self.network_mode or ("public" if self.allow_internet else "no-network")

    @property
    def memory_bytes(self) -> int | None:
        size = f"{self.memory_mb}M" if self.memory_mb else self.memory
        return int(float(size[:-1]) * 1024 ** " KMG".index(size[-1].upper())) if size else None


class HarborConfig(Struct):
    """The keys of task.toml that affect a rollout."""

    agent: PhaseConfig = field(default_factory=PhaseConfig)
    verifier: PhaseConfig = field(default_factory=PhaseConfig)
    environment: EnvironmentConfig = field(default_factory=EnvironmentConfig)
    steps: Any = None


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
        raise ValueError(f"No task can be played.\n{_by_reason(refused)}")
    if refused and skip_option:
        raise ValueError(
            f"{len(refused):,} of {len(found):,} tasks cannot be played.\n{_by_reason(refused)}\n"
            f"Pass {skip_option} to play the others."
        )
    return playable


def warn_about(found: Sequence[dict[str, Any] | RefusedTask]) -> None:
    """Log the tasks that are skipped."""
    if refused := [(task.name, task.reason) for task in found if isinstance(task, RefusedTask)]:
        log.warning("Skipping %d of %d tasks.\n%s", len(refused), len(found), _by_reason(refused))


def _by_reason(reasons: Iterable[tuple[str, str]]) -> str:
    """Format pairs of a task's name and a reason, so that each reason appears once."""
    names = defaultdict[str, list[str]](list)
    for name, reason in reasons:
        names[reason].append(name)
    return "\n".join(f"  {', '.join(group)}\n    {reason}" for reason, group in names.items())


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
    environment, verifier = config.environment, config.verifier
    networks = {environment.network, config.agent.network_mode, verifier.network_mode} - {None}
    unsupported = {
        "several steps": config.steps,
        "a GPU": environment.gpus,
        "Windows": environment.os.lower() != "linux",
        "a health check": environment.healthcheck,
        "MCP servers": environment.mcp_servers,
        "a network allowlist": "allowlist" in networks,
        "another network mode for the agent or the verifier": len(networks) > 1,
        "a separate verifier": verifier.environment or verifier.environment_mode == "separate",
    }
    if needs := [feature for feature, is_needed in unsupported.items() if is_needed]:
        raise _unsupported(" and ".join(needs))
    check_environment(folder / "environment", environment.docker_image)
    for warning in project_of(folder / "environment", environment).warnings:
        warn_once(f"A task's {compose.FILE} does not work as under Compose. {warning}")
    _text(tests := folder / "tests" / "test.sh", errors="replace")
    if tests.read_bytes().partition(b"\n")[0].endswith(b"\r"):
        raise ValueError(f"{tests} has Windows line endings, so it cannot run. Convert them.")
    if not (instruction := _CANARY.sub("", _text(folder / "instruction.md"))).strip():
        raise ValueError(f"{folder / 'instruction.md'} is empty. Write the task in it.")
    resolved(environment.env | verifier.env)
    return {
        "name": name,
        "instruction": instruction,
        "timeout_s": config.agent.timeout_sec,
        "user": config.agent.user_name,
        "digest": digest_of(folder, "task.toml", "environment/**/*", "tests/**/*"),
        FOLDER_FIELD: str(folder),
    }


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
    if (folder / compose.FILE).exists():
        return compose.read_project(folder, main)
    return compose.Project(main)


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
    text = _text(path := Path(task[FOLDER_FIELD], "task.toml"))
    try:
        return msgspec.convert(tomllib.loads(text), HarborConfig, strict=False)
    except ValueError as error:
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
