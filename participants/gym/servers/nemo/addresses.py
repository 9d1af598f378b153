"""Where the servers of a NeMo Gym are, as its configuration says."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

MODELS = "responses_api_models"


def addresses_of(server: Any) -> dict[str, str]:
    """Name to URL, of every server that this one may call, itself included."""
    config, policy = server.config, policy_of(server)
    found = {name: _url(at["host"], at["port"]) for name, _, at in _servers(server)}
    # In tests there may be no whole configuration: then loops find the model by its name.
    by_name = "http://" + re.sub(r"[^\w.-]", "-", policy)
    return {policy: by_name} | found | {config.name: _url(config.host, config.port)}


def _url(host: str, port: int) -> str:
    """A server with an empty host listens on every interface."""
    return f"http://{host or '127.0.0.1'}:{port}"


def policy_of(server: Any) -> str:
    """The model server of an agent: the one that it names, else the first that there is."""
    named = getattr(getattr(server.config, "model_server", None), "name", None)
    models = (name for name, kind, _ in _servers(server) if kind == MODELS)
    return str(named or next(models, "policy_model"))


def _servers(server: Any) -> Iterator[tuple[str, str, Mapping[str, Any]]]:
    """Name, kind and settings of each: `<name>.<kind>.<folder>.{entrypoint, host, port, ...}`."""
    whole = getattr(server.server_client, "global_config_dict", None)
    for name, kinds in whole.items() if isinstance(whole, Mapping) else ():
        for kind, folders in kinds.items() if isinstance(kinds, Mapping) else ():
            for settings in folders.values() if isinstance(folders, Mapping) else ():
                if isinstance(settings, Mapping) and settings.get("port") is not None:
                    yield str(name), str(kind), settings
