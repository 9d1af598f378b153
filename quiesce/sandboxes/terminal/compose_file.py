"""Reads a Compose file into typed values, and names each key that quiesce does not apply."""

from __future__ import annotations

import io
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from dotenv.parser import parse_stream
from msgspec import Meta, Struct, field

from quiesce.sandboxes.backends.services import Condition

MAX_VALUES = 100_000  # YAML's aliases can make a small file endless
# These keys change nothing that an agent or a verifier can see.
NO_EFFECT = (
    *("attach", "develop", "init", "labels", "logging"),
    *("pull_policy", "stop_grace_period", "stop_signal"),
)
_VARIABLE = re.compile(r"\$(?:(\$)|([A-Za-z_]\w*)|\{([A-Za-z_]\w*)(:?[-+?])?)")

Words = str | list[str]
Variables = dict[str, str | None] | list[str]
HostName = Annotated[str, Meta(pattern=r"^\w[\w.-]*\Z")]


class _Strict(Struct, forbid_unknown_fields=True):
    pass


class BuildSpec(_Strict):
    context: str = "."
    dockerfile: str = "Dockerfile"
    dockerfile_inline: str | None = None
    args: Variables = []
    target: str = ""


class TmpfsSpec(_Strict):
    size: str = ""
    mode: str = ""


class VolumeSpec(_Strict):
    target: str
    type: Literal["bind", "volume", "tmpfs"] = "volume"
    source: str = ""
    read_only: bool = False
    tmpfs: TmpfsSpec = field(default_factory=TmpfsSpec)
    bind: dict[Literal["create_host_path", "selinux"], str] = {}


class HealthSpec(_Strict):
    test: Words | None = None
    interval: str = ""
    timeout: str = ""
    start_period: str = ""
    start_interval: str = ""
    retries: Annotated[int, Meta(ge=0)] | None = None
    disable: bool = False


class DependencySpec(_Strict):
    condition: Condition = "service_started"
    required: bool = True
    restart: bool = False


class EnvFileSpec(_Strict):
    path: str
    required: bool = True


class LimitsSpec(_Strict):
    cpus: str = ""
    memory: str = ""
    pids: int | None = None


class ResourcesSpec(_Strict):
    limits: LimitsSpec = field(default_factory=LimitsSpec)
    reservations: LimitsSpec | None = None


class DeploySpec(_Strict):
    resources: ResourcesSpec = field(default_factory=ResourcesSpec)
    replicas: Literal[1] = 1


class AttachmentSpec(_Strict):
    aliases: list[HostName] = []


class ServiceSpec(_Strict):
    image: str = ""
    build: str | BuildSpec | None = None
    platform: str = ""
    profiles: list[str] = []
    entrypoint: Words | None = None
    command: Words | None = None
    environment: Variables = []
    env_file: str | list[str | EnvFileSpec] = []
    user: str = ""
    working_dir: str = ""
    stdin_open: bool = False
    tty: bool = False
    restart: Annotated[str, Meta(pattern=r"^(no|always|unless-stopped|on-failure(:\d+)?)$")] = "no"
    healthcheck: HealthSpec = field(default_factory=HealthSpec)
    depends_on: list[str] | dict[str, DependencySpec] = []
    volumes: list[str | VolumeSpec] = []
    tmpfs: Words = []
    shm_size: str = ""
    cpus: str = ""
    mem_limit: str = ""
    pids_limit: int | None = None
    deploy: DeploySpec = field(default_factory=DeploySpec)
    hostname: HostName | None = None
    container_name: HostName | None = None
    links: list[str] = []
    networks: list[str] | dict[str, AttachmentSpec | None] = []
    network_mode: str = ""
    extra_hosts: list[str] | dict[str, str] = []
    dns: Words = []
    ports: list[str | dict[str, str]] = []
    expose: list[str] = []
    privileged: bool = False
    cap_add: list[str] = []
    devices: list[str] = []
    security_opt: list[str] = []


class NetworkSpec(_Strict):
    driver: Literal["bridge"] = "bridge"
    internal: bool = False
    name: str = ""


class NamedVolumeSpec(_Strict):
    driver: Literal["local"] = "local"
    name: str = ""


class ComposeSpec(_Strict):
    services: dict[HostName, ServiceSpec] = {}
    networks: dict[str, NetworkSpec | None] = {}
    volumes: dict[str, NamedVolumeSpec | None] = {}
    name: str = ""
    version: str = ""


class Interpolation:
    """Fills in `${NAME}` and its other forms.

    Attributes:
        unset: The variables that were used without a value or a default. They count as empty.
    """

    def __init__(self, variables: Mapping[str, str]) -> None:
        self.variables = variables
        self.unset = set[str]()

    def __call__(self, text: str) -> str:
        """Return the text with its variables replaced. Raises ValueError."""
        result = ""
        while found := _VARIABLE.search(text):
            dollar, bare, name, operator = found.groups()
            end = _closing_brace(text, found.end()) if name else found.end()
            argument = text[found.end() : end]
            result += text[: found.start()]
            result += dollar or self._value(bare or name, operator or "", argument)
            text = text[end + bool(name) :]
        return result + text

    def _value(self, name: str, operator: str, argument: str) -> str:
        value = self.variables.get(name)
        is_set = bool(value) if operator.startswith(":") else value is not None
        if argument and not operator:
            raise ValueError(f"${{{name}{argument}}} is not a form of variable that Compose knows")
        if operator.endswith("+"):
            return self(argument) if is_set else ""
        if is_set:
            return value or ""
        if operator.endswith("?"):
            raise ValueError(f"it needs the environment variable {name}, which is not set")
        if not operator:
            self.unset.add(name)
        return self(argument)


def _closing_brace(text: str, start: int) -> int:
    depth = 1
    for position in range(start, len(text)):
        depth += {"{": 1, "}": -1}.get(text[position], 0)
        if not depth:
            return position
    raise ValueError(f"a variable in {text[:80]!r} lacks its closing brace")


def read_env_file(path: Path, fill: Interpolation) -> dict[str, str]:
    """Return the variables of a file with lines of the form NAME=VALUE. Raises ValueError."""
    values: dict[str, str] = {}
    text = io.StringIO(path.read_text("utf-8"))
    for name, value, (source, line), is_invalid in parse_stream(text):
        if is_invalid or (name and value is None):
            number = line + source[: -len(source.lstrip())].count("\n")
            raise ValueError(f"line {number} of {path.name} does not have the form NAME=VALUE")
        if name is None or value is None:
            continue
        if source.partition("=")[2].lstrip().startswith("'"):
            # Compose takes such a value literally, whereas python-dotenv halves two backslashes.
            doubled = io.StringIO(source.replace("\\" * 2, "\\" * 4))
            values[name] = next(parse_stream(doubled)).value or ""
        else:
            known = Interpolation({**values, **fill.variables})
            values[name] = known(value)
            fill.unset |= known.unset
    return values


def read_spec(path: Path, fill: Interpolation) -> ComposeSpec:
    """Parse a Compose file. Raises ValueError if it is invalid, or has an unsupported key."""
    document = _filled(_load(path), fill) or {}
    if not isinstance(document, dict) or not isinstance(document.get("services", {}), dict):
        raise ValueError("`services` must be a mapping")
    unknown = sorted(document.keys() - set(ComposeSpec.__struct_fields__))
    for name, service in document.get("services", {}).items():
        if not isinstance(service or {}, dict):
            raise ValueError(f"the service {name} must be a mapping")
        keys = {k: v for k, v in (service or {}).items() if v is not None and k not in NO_EFFECT}
        unknown += [f"{key} in {name}" for key in keys if key not in ServiceSpec.__struct_fields__]
        document["services"][name] = keys
    if unknown:
        raise ValueError(f"quiesce does not support {', '.join(unknown)}")
    sections = {key: value for key, value in document.items() if value is not None}
    try:
        return msgspec.convert(sections, ComposeSpec, strict=False)
    except msgspec.ValidationError as error:
        raise ValueError(f"quiesce does not support one of its values ({error})") from None


def _load(path: Path) -> Any:
    """Parse YAML with scalars as text, so that `no`, `1.10` and `22:22` keep their meaning."""
    try:
        import yaml
    except ModuleNotFoundError:
        raise ValueError("PyYAML is not installed. Install quiesce[server]") from None

    class Loader(yaml.SafeLoader):  # type: ignore[misc]
        yaml_implicit_resolvers = {
            first: [rule for rule in rules if rule[0].endswith((":null", ":merge"))]
            for first, rules in yaml.SafeLoader.yaml_implicit_resolvers.items()
        }

    try:
        with path.open("rb") as file:
            return yaml.load(file, Loader)
    except (yaml.YAMLError, RecursionError) as error:
        raise ValueError(f"it is not plain YAML ({' '.join(str(error).split())})") from None


def _filled(document: Any, fill: Interpolation) -> Any:
    """Return a copy with variables filled in, and without the extensions of the file's author."""
    budget = iter(range(MAX_VALUES))

    def visit(value: Any, depth: int) -> Any:
        if next(budget, None) is None or depth > 20:
            raise ValueError("it is too large, or one of its aliases refers to itself")
        if isinstance(value, dict):
            has_extensions = depth in (0, 2)  # at the top, and in a service, network or volume
            return {
                str(key): visit(inner, depth + 1)
                for key, inner in value.items()
                if not (has_extensions and str(key).startswith("x-"))
            }
        if isinstance(value, list):
            return [visit(inner, depth + 1) for inner in value]
        return fill(value) if isinstance(value, str) else value

    return visit(document, 0)
