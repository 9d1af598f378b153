"""Reads tasks in Harbor's format, and runs their verifiers. Harbor itself is not needed."""

from __future__ import annotations

import hashlib
import json
import math
import os
import re
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta, Struct, field

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.logs import logger
from quiesce.participants.sandbox.port import ExecRequest
from quiesce.participants.terminal import commands
from quiesce.participants.terminal.commands import ROOT, CopyFailed, Exec

log = logger("quiesce.sandbox")

FOLDER_FIELD = "harbor_task"  # the field of a task that has the path of its folder
OUTPUT_CHARS = 4000
_CANARY = re.compile(r"\A([ \t]*(<!--.*canary.*-->|#.*canary.*)[ \t]*\n)*([ \t]*\n)*", re.I)
_VARIABLE = re.compile(r"\$\{([^}:]+)(?::-(.*))?\}")
# An ENTRYPOINT that is not empty, with no other one and no stage after it. One that the last stage
# inherits is found in the built image.
_FINAL_ENTRYPOINT = re.compile(
    r'^ENTRYPOINT\s(?![\s\\]*\[\s*(""\s*)?\])(?!.*^[ \t]*(?i:ENTRYPOINT|FROM)\s)', re.M | re.S
)
_SYSTEM_PATH = re.compile(
    r"(/usr(/local)?)?/(s?bin|lib(32|64|exec)?|share|etc|dev(?!/shm/)|proc|sys)(/|$)"
)
_INSTALL_TESTS = (
    f"{commands.UNPACK_FOLDER} && chmod +x /tests/test.sh && mkdir -p /logs/verifier && "
    "chmod 777 /logs/verifier && rm -f /logs/verifier/reward.json /logs/verifier/reward.txt"
)
_READ_REWARD = 'cat "$1/reward.json" 2>/dev/null || cat "$1/reward.txt"'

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


def tasks(folder: str | os.PathLike[str]) -> list[dict[str, Any]]:
    """Return the Harbor tasks in and below a folder, sorted by path, for a `Job`.

    Each is a dict with `name`, `instruction`, `timeout_s`, `user`, the `digest` of its files, and
    the path of its folder in `harbor_task`.

    Raises:
        ValueError: There is no task, or one is invalid or needs an unsupported feature.
    """
    root = Path(folder).expanduser().resolve()
    found = [_task(path, root) for path in _task_folders(root)] if root.is_dir() else []
    if not found:
        raise ValueError(
            f"{folder} has no Harbor tasks. Each is a folder with task.toml, instruction.md and "
            "tests/test.sh."
        )
    return found


def _task_folders(folder: Path) -> Iterator[Path]:
    if (folder / "task.toml").exists() or (folder / "instruction.md").exists():
        yield folder
        return
    for path in sorted(folder.iterdir()):
        is_cycle = folder.resolve().is_relative_to(path.resolve())
        if path.is_dir() and not path.name.startswith(".") and not is_cycle:
            yield from _task_folders(path)


def _task(folder: Path, root: Path) -> dict[str, Any]:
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
        raise _unsupported(folder, needs[0])
    check_environment(folder / "environment", environment.docker_image)
    _text(tests := folder / "tests" / "test.sh", errors="replace")
    if tests.read_bytes().partition(b"\n")[0].endswith(b"\r"):
        raise ValueError(f"{tests} has Windows line endings, so it cannot run. Convert them.")
    if not (instruction := _CANARY.sub("", _text(folder / "instruction.md"))).strip():
        raise ValueError(f"{folder / 'instruction.md'} is empty. Write the task in it.")
    resolved(environment.env | verifier.env)
    return {
        "name": folder.name if folder == root else folder.relative_to(root).as_posix(),
        "instruction": instruction,
        "timeout_s": config.agent.timeout_sec,
        "user": config.agent.user_name,
        "digest": digest_of(folder, "task.toml", "environment/**/*", "tests/**/*"),
        FOLDER_FIELD: str(folder),
    }


def check_environment(folder: Path, image: str | None) -> None:
    """Raise ValueError unless a task's `environment` folder describes one passive container.

    The links in it, and in the tests beside it, must also work in that container.
    """
    dockerfile = folder / "Dockerfile"
    if (folder / "docker-compose.yaml").exists():
        raise _unsupported(folder.parent, "Docker Compose")
    if dockerfile.exists():
        if _FINAL_ENTRYPOINT.search(_text(dockerfile, errors="replace")):
            raise _unsupported(folder.parent, "an ENTRYPOINT")
    elif not image:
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


def _unsupported(folder: Path, feature: str) -> ValueError:
    return ValueError(f"{folder} needs {feature}, which quiesce does not support. Leave it out.")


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


async def verify(
    place: AbstractAsyncContextManager[Exec], task: Mapping[str, Any]
) -> dict[str, Any]:
    """Run a task's tests in the sandbox that `place` yields, and return the rollout's result.

    If they give no reward, it is 0, because the agent may have broken them. Playing the rollout
    again would let it escape a bad reward.
    """
    config, output = config_of(task).verifier, ""
    tests = await to_daemon(commands.packed, Path(task[FOLDER_FIELD], "tests"))
    request = ExecRequest(
        commands.bash("/tests/test.sh 2>&1"), env=resolved(config.env), user=config.user_name,
        timeout_s=config.timeout_sec or 600.0,
    )  # fmt: skip
    try:
        async with place as run:
            await commands.copy(run, _INSTALL_TESTS, "/tests", tests, user=ROOT)
            ended = await run(request)
            output = ended.stdout.decode(errors="replace")[-OUTPUT_CHARS:]
            if ended.timed_out:
                raise _NoReward(f"The tests took more than {request.timeout_s:g} s.")
            result = _rewards(await commands.copy(run, _READ_REWARD, "/logs/verifier", user=ROOT))
    except (CopyFailed, _NoReward) as error:
        log.warning("The verifier of %s gave no reward, so it is 0. %s", task[FOLDER_FIELD], error)
        result = {"reward": 0.0, "verifier_error": str(error)}
    return {**result, "verifier_output": output}


class _NoReward(Exception):
    """A verifier ran, but gave no valid reward."""


def _rewards(text: bytes) -> dict[str, Any]:
    """Parse a reward file. Of several values, only one named "reward" is the rollout's reward."""
    try:
        named = json.loads(text) if text.lstrip().startswith(b"{") else {"reward": text}
        values = {name: float(value) for name, value in named.items()}
    except (ValueError, TypeError, OverflowError):
        values = {}
    if not values or not all(map(math.isfinite, values.values())):
        raise _NoReward(
            f"The reward file contains {text[:80]!r}, which is not a finite number or a JSON "
            "object of such numbers."
        )
    if len(values) == 1:
        return {"reward": next(iter(values.values()))}
    return {"rewards": values} | ({"reward": values["reward"]} if "reward" in values else {})
