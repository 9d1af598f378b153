"""Connects the Gym servers in one process, without sockets."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import httpx

from quiesce.checks.in_process import InProcess
from quiesce.checks.loop_check.model import numbered
from quiesce.checks.one_rollout import TOKEN
from quiesce.checks.steady_requests import MakeResource
from quiesce.participants.data_plane.plane import CaptureSink
from quiesce.servers.agent.server import AgentServerCore, AgentSettings
from quiesce.servers.http.asgi import App
from quiesce.servers.policy.server import PolicyServerCore, PolicySettings
from quiesce.servers.runs.options import Loop


class InProcessServers:
    """A policy server in front of `model`, an agent server with `loop`, and resource servers.

    Args:
        resources: Functions that create each resource server from the snapshot root and the token.
            The loop calls each server by that server's own name.
        kind: The class of the agent server.
        policy: Further fields of `PolicySettings`.
        model_url: The address at which the loop's own clients call the model, without `/v1`.
        **agent: Further fields of `AgentSettings`.
    """

    def __init__(
        self,
        root: Path,
        loop: Loop,
        model: App,
        sink: CaptureSink,
        resources: Iterable[MakeResource],
        *,
        kind: type[AgentServerCore] = AgentServerCore,
        policy: Mapping[str, Any] | None = None,
        model_url: str | None = None,
        **agent: Any,
    ) -> None:
        self.root = root
        self.policy = PolicyServerCore(
            PolicySettings(
                name="policy0",
                upstream="http://model",
                sink=sink,
                root=root,
                token=TOKEN,
                inner=InProcess(model),
                **(policy or {}),
            )
        )
        self.environments = [make(root, TOKEN) for make in resources]
        apps = {"policy": numbered(self.policy.app)}
        apps |= {server.name: server.app for server in self.environments}
        self.inner: dict[str, httpx.AsyncBaseTransport] = {
            name: InProcess(app) for name, app in apps.items()
        }
        # Apps may check the Host header.
        urls = {name: f"http://127.0.0.1:{port}" for port, name in enumerate(apps, start=8000)}
        if model_url is not None:
            urls = {name: urls["policy"] if url == model_url else url for name, url in urls.items()}
            urls["policy"] = model_url
        settings = AgentSettings(
            name="agent0",
            loop=loop,
            servers=urls,
            root=root,
            token=TOKEN,
            inner=self.inner,
            **agent,
        )
        self.agent = kind(settings)
