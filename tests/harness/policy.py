"""A policy server by itself, which a test calls as an agent server would."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import httpx

from quiesce.checks.in_process import InProcess
from quiesce.gym import PolicyServer
from quiesce.participants.gym.protocol import wire
from quiesce.servers.policy.tokens.routes import CHAT
from tests.gym_world import TOKEN, Rows, control
from tests.harness.model import MockModel

CALLER = {wire.ROLLOUT: "p1_g0", wire.RUN: "1.0", wire.LINEAGE: "0", wire.CALL: "call-1"}


class PolicyHarness:
    """A policy server in front of `models`, which is a `MockModel` or an httpx transport."""

    def __init__(self, root: Path, models: Any, upstream: Any = "http://a", **options: Any) -> None:
        self.models = models
        self.sink = Rows()
        inner = InProcess(models.app) if isinstance(models, MockModel) else models
        self.server = PolicyServer(
            "policy", upstream, self.sink, root, TOKEN, inner=inner, **options
        )
        self.http = control(self.server)

    async def call(self, headers: Any = (), *, path: str = CHAT, **body: Any) -> httpx.Response:
        """Send the first call of rollout p1_g0, unless `headers` name another."""
        return await self.http.post(path, headers=CALLER | dict(headers), json=body)

    @property
    def row(self) -> Any:
        """The only row that was captured."""
        [row] = self.sink.rows.values()
        return row

    @property
    def counts(self) -> Any:
        return self.server._capture.counts
