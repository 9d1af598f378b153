"""Builds one stock resources server for the survey, without a network.

The server uses the package's own configuration, and any judge model that it calls is scripted.
"""

from __future__ import annotations

import contextlib
import importlib
import inspect
import json
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from nemo_gym.base_resources_server import SimpleResourcesServer
from nemo_gym.server_utils import ServerClient
from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from quiesce.integrations.nemo_gym.inventory import StateInventory, reads_sessions
from quiesce.integrations.nemo_gym.wrapping import NemoSettings, resource_server
from quiesce.models.apis import chat, responses
from quiesce.models.apis.api import Generation
from quiesce.servers.http.asgi import App
from quiesce.servers.resource.server import ResourceServer

# Files in the check's folder: the server's name and session mode, and its last exception.
CASE, RAISED = "case.json", "raised"
KEPT = "kept"  # This file names the server's state that grew during the rollouts.
# A placeholder for settings that only a user can supply. It works as a string and as a file path.
FILLED_IN = str(Path(__file__).with_name("filled_in.json"))
NO_GPUS = {"compute_comet": False}  # This is a setting of wmt_translation.
# These modules take seconds to import, so import them once here instead of in each new process.
SLOW = "datasets", "math_verify", "pandas", "scipy.stats"
VERDICT = "Yes. [[A=B]] \\boxed{1} <verdict>correct</verdict> Score: 1"

for _module in SLOW:
    with contextlib.suppress(ImportError):
        importlib.import_module(_module)


class Answer:
    """The subset of aiohttp's response interface that the servers use."""

    status, ok = 200, True

    def __init__(self, data: Any) -> None:
        self._data, self.cookies, self.content = data, dict[str, str](), self

    async def read(self) -> bytes:
        return json.dumps(self._data).encode()

    async def json(self) -> Any:
        return self._data


class Judge(ServerClient):  # type: ignore[misc]
    """A fake client that answers every request to another server with a fixed model verdict."""

    async def request(self, server_name: str, url_path: str, method: str, **_: Any) -> Any:
        verdict = Generation(1, "judge", VERDICT)
        if "chat" in url_path:
            return Answer(chat.reply(verdict))
        answer = responses.reply(verdict)
        del answer["output"][0]["content"][0]["logprobs"]  # They were not requested.
        return Answer(answer)


def folder_of(name: str) -> Path:
    import resources_servers

    return next(path for top in resources_servers.__path__ if (path := Path(top, name)).is_dir())


def made(name: str) -> Any:
    """Build the named server from the package's own configuration."""
    folder = folder_of(name)
    os.chdir(folder)
    sys.path.insert(0, str(folder))  # `gym env start` does the same.
    everything = _configured(folder)
    settings = next(_resources_servers(everything), {})
    entrypoint = Path(settings.get("entrypoint", "app.py")).stem
    module = importlib.import_module(f"resources_servers.{name}.{entrypoint}")
    kinds = [
        kind for _, kind in inspect.getmembers(module, inspect.isclass) if _is_of(kind, module)
    ]
    config = kinds[-1].model_fields["config"].annotation
    required = {
        name: FILLED_IN
        for name, field in config.model_fields.items()
        if field.is_required() and field.annotation is str
    }
    given = {"host": "127.0.0.1", "port": 1, "entrypoint": "app.py", "name": name, **NO_GPUS}
    others = OmegaConf.create(everything)
    client = Judge.model_construct(global_config_dict=others, head_server_config=None)
    return kinds[-1](config=config(**{**required, **settings, **given}), server_client=client)


def _is_of(kind: Any, module: Any) -> bool:
    return issubclass(kind, SimpleResourcesServer) and kind.__module__ == module.__name__


def _configured(folder: Path) -> dict[str, Any]:
    """Return the first configuration in the server's folder that has a resources server."""
    for path in sorted((folder / "configs").glob("*.yaml")):
        everything: dict[str, Any] = _filled(OmegaConf.to_container(OmegaConf.load(path)) or {})
        if any(_resources_servers(everything)):
            return everything
    return {}


def _resources_servers(everything: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for kinds in everything.values():
        if isinstance(kinds, dict):
            yield from (kinds.get("resources_servers") or {}).values()


def _filled(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _filled(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_filled(item) for item in value]
    if not isinstance(value, str):
        return value
    try:
        return OmegaConf.create({"value": value})["value"]
    except OmegaConfBaseException:
        return FILLED_IN


def make(root: Path, token: str) -> ResourceServer:
    """Build the server that `quiesce.checks.session_check` checks."""
    case = json.loads((root / CASE).read_text())
    server = made(case["name"])
    app = _told(server.setup_webserver(), (root / RAISED).write_text)
    app = _watched(app, server, (root / KEPT).write_text)
    return resource_server(server, app, NemoSettings(root, token, None, None), case["sessions"])


def _told(app: App, write: Callable[[str], Any]) -> App:
    async def tells(scope: Any, receive: Any, send: Any) -> None:
        try:
            await app(scope, receive, send)
        except Exception as error:
            write(f"{type(error).__name__}: {error}")
            raise

    return tells


def _watched(app: App, server: Any, write: Callable[[str], Any]) -> App:
    """Record which server state grows, since a recorded rollout may be too short to reveal it."""
    inventory = StateInventory(server)  # It knows no sessions, so all growth counts as unowned.
    if reads_sessions(type(server)):
        write("request.session")

    async def watches(scope: Any, receive: Any, send: Any) -> None:
        with inventory.call() if scope["type"] == "http" else contextlib.nullcontext():
            await app(scope, receive, send)
        if grown := inventory.unowned_changes():
            write(", ".join(grown))

    return watches
