"""Plays the demo's agent on in-process apps, without quiesce."""

from __future__ import annotations

from typing import Any

import httpx

from quiesce.demo.lake import ROLLOUT_HEADER, Lake, play


async def played(model: Any, task: dict[str, Any], lake: Lake | None = None) -> dict[str, Any]:
    apps = {"policy": model, "tools": (lake or Lake()).app}
    mounts = {f"all://{host}": httpx.ASGITransport(app) for host, app in apps.items()}
    async with httpx.AsyncClient(mounts=mounts, headers={ROLLOUT_HEADER: "p0_g0"}) as http:
        return await play(task, http)
