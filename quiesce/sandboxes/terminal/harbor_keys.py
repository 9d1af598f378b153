"""What quiesce does with each key of a task.toml of Harbor 0.26.

docs/reference/harbor-tasks.md shows this table, and a test compares it with Harbor's models.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Literal

from attrs import frozen

Treatment = Literal["applied", "no effect", "warned", "refused"]


@frozen
class KeyRule:
    """The treatment of a key. It covers the keys inside, unless the table lists any of those.

    Attributes:
        text: What follows from ignoring a warned key, or the feature that a refused key needs.
    """

    treatment: Treatment
    text: str = ""


_APPLIED = KeyRule("applied")
_NO_EFFECT = KeyRule("no effect")
_UNKNOWN = KeyRule("warned", "Harbor 0.26 has no such key. Check its spelling and its table.")
_STORAGE = KeyRule("warned", "As in Harbor on Docker, only the host's disk limits a sandbox.")
_HOSTS = KeyRule("warned", 'It is valid only with network_mode = "allowlist".')

_ENVIRONMENT = {
    "docker_image": _APPLIED,
    "build_timeout_sec": _APPLIED,
    "workdir": _APPLIED,
    "env": _APPLIED,
    "os": _APPLIED,
    "cpus": _APPLIED,
    "memory_mb": _APPLIED,
    "memory": _APPLIED,
    "network_mode": _APPLIED,
    "allow_internet": _APPLIED,
    "allowed_hosts": _HOSTS,
    "storage_mb": _STORAGE,
    "storage": _STORAGE,
    "gpus": KeyRule("refused", "a GPU"),
    "gpu_types": _NO_EFFECT,
    "tpu": KeyRule("warned", "The sandbox has no TPU."),
}
KEYS: Mapping[str, KeyRule] = {
    "schema_version": _NO_EFFECT,
    "version": _NO_EFFECT,
    "source": _NO_EFFECT,
    "task": _NO_EFFECT,
    "metadata": _NO_EFFECT,
    "solution.env": _APPLIED,
    "steps": KeyRule("refused", "several steps"),
    "multi_step_reward_strategy": _NO_EFFECT,
    "artifacts.source": _APPLIED,
    "artifacts.destination": _APPLIED,
    "artifacts.exclude": _APPLIED,
    "artifacts.service": _APPLIED,
    "agent.timeout_sec": _APPLIED,
    "agent.user": _APPLIED,
    "agent.network_mode": _APPLIED,
    "agent.allowed_hosts": _HOSTS,
    **{f"environment.{key}": rule for key, rule in _ENVIRONMENT.items()},
    "environment.healthcheck.command": _APPLIED,
    "environment.healthcheck.interval_sec": _APPLIED,
    "environment.healthcheck.timeout_sec": _APPLIED,
    "environment.healthcheck.start_period_sec": _APPLIED,
    "environment.healthcheck.start_interval_sec": _APPLIED,
    "environment.healthcheck.retries": _APPLIED,
    "environment.mcp_servers": KeyRule("refused", "MCP servers"),
    "environment.skills_dir": KeyRule("warned", "The agent is not told about those skills."),
    "verifier.timeout_sec": _APPLIED,
    "verifier.user": _APPLIED,
    "verifier.env": _APPLIED,
    "verifier.network_mode": _APPLIED,
    "verifier.allowed_hosts": _HOSTS,
    "verifier.collect.command": _APPLIED,
    "verifier.collect.service": _APPLIED,
    "verifier.collect.timeout_sec": _APPLIED,
    "verifier.collect.user": _APPLIED,
    "verifier.environment_mode": _APPLIED,
    **{f"verifier.environment.{key}": rule for key, rule in _ENVIRONMENT.items()},
    # Harbor uses these three only in the agent's environment.
    "verifier.environment.healthcheck": _NO_EFFECT,
    "verifier.environment.mcp_servers": _NO_EFFECT,
    "verifier.environment.skills_dir": _NO_EFFECT,
}
_TABLES = {key.rpartition(".")[0] for key in KEYS}


def rules_for(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, KeyRule]]:
    """Yield the keys of a parsed task.toml that ask for something, with their rules."""
    for name, value in table.items():
        # A quoted name with a dot is one key, and no path.
        key = prefix + (f'"{name}"' if "." in name or not name else name)
        if key in _TABLES:
            for entry in value if isinstance(value, list) else [value]:
                if isinstance(entry, dict):
                    yield from rules_for(entry, f"{key}.")
        elif key not in KEYS:
            yield key, _UNKNOWN
        elif value and value != "0":
            yield key, KEYS[key]
