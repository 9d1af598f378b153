"""Reads the addresses of NeMo Gym's servers from its configuration."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

MODELS = "responses_api_models"


def addresses_of(server: Any) -> dict[str, str]:
    """Return the URL of every server that this one may call, including itself, by name."""
    config, policy = server.config, policy_of(server)
    found = {name: _url(at["host"], at["port"]) for name, _, at in _servers(server)}
    # Tests may have no global configuration. Loops then reach the model by its name.
    by_name = "http://" + re.sub(r"[^\w.-]", "-", policy)
    return {policy: by_name} | found | {config.name: _url(config.host, config.port)}


def _url(host: str, port: int) -> str:
    """Return a server's URL. An empty host means all interfaces, so loopback reaches it."""
    return f"http://{host or '127.0.0.1'}:{port}"


def policy_of(server: Any) -> str:
    """Return the name of the agent's model server, or of the first one if it names none."""
    named = getattr(getattr(server.config, "model_server", None), "name", None)
    models = (name for name, kind, _ in _servers(server) if kind == MODELS)
    return str(named or next(models, "policy_model"))


def _servers(server: Any) -> Iterator[tuple[str, str, Mapping[str, Any]]]:
    """Yield each server's name, kind and settings.

    The configuration has the form `<name>.<kind>.<folder>.{entrypoint, host, port, ...}`.
    """
    whole = getattr(server.server_client, "global_config_dict", None)
    for name, kinds in whole.items() if isinstance(whole, Mapping) else ():
        for kind, folders in kinds.items() if isinstance(kinds, Mapping) else ():
            for settings in folders.values() if isinstance(folders, Mapping) else ():
                if isinstance(settings, Mapping) and settings.get("port") is not None:
                    yield str(name), str(kind), settings
