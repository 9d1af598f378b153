"""A client for the checkpoint protocol of Gym servers. It sends the same messages as a trainer's
coordinator, but lets tests choose each message and when to send it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import httpx

from quiesce.checks.in_process import InProcess
from quiesce.checks.one_rollout import ROLLOUT, TOKEN
from quiesce.fsm.ports.store import Fence, FileEntry
from quiesce.participants.gym.protocol import wire
from quiesce.util import strict

TIMED: dict[str, Any] = {"label": "test", "timeout_s": 30.0}


class Protocol:
    """Sends protocol messages to a set of Gym servers.

    Attributes:
        servers: The servers by name, in the order in which they are paused, callers first (S5).
        resources: The servers that are neither agent nor policy servers.
        clients: An authenticated client for each server.
    """

    root: Path
    servers: Mapping[str, Any]
    resources: Mapping[str, Any]
    clients: Mapping[str, httpx.AsyncClient]

    async def ask(self, name: str, operation: str, message: Any) -> wire.Report:
        """Send one control message. Raise AssertionError unless the status is 200."""
        return report(await send(self.clients[name], operation, message))

    def start(self, rollout: str = ROLLOUT, **changes: Any) -> asyncio.Task[httpx.Response]:
        request = run_request(rollout, **changes)
        return asyncio.create_task(self.clients["agent"].post("/run", json=strict.write(request)))

    async def run(self, rollout: str = ROLLOUT, **changes: Any) -> wire.RunReply:
        return reply_of(await self.start(rollout, **changes))

    # -- the protocol, as an actor drives it -------------------------------------------------------

    async def prepare(self, fence: Fence, **options: Any) -> None:
        for name in self.servers:
            await self.ask(name, "prepare", prepare(fence, **options))

    async def drain(self, fence: Fence) -> None:
        for name in self.servers:
            report = await self.ask(name, "drain", drain(fence))
            assert report.quiet, f"{name} does not come to rest: {', '.join(report.blockers)}"

    async def close(self, fence: Fence, **options: Any) -> None:
        await self.prepare(fence, **options)
        await self.drain(fence)

    async def commit(self, fence: Fence) -> dict[str, wire.Report]:
        folder = folder_of(fence)
        (self.root / folder).mkdir()
        agent = await self.ask("agent", "commit", commit(fence))
        saved = {
            "agent": agent,
            "policy": await self.ask("policy", "commit", commit(fence, agent.continuations)),
        }
        for name in self.resources:
            saved[name] = await self.ask(name, "commit", commit(fence))
        return saved

    async def publish(self, fence: Fence) -> tuple[str, dict[str, wire.Report]]:
        """Commit paused servers and publish. Return the snapshot's id and each server's report."""
        reports = await self.commit(fence)
        snapshot = f"snapshot_{fence.incarnation:06}-{fence.sequence:06}"
        (self.root / folder_of(fence)).rename(self.root / snapshot)
        return snapshot, reports

    async def save(self, fence: Fence, **options: Any) -> tuple[str, dict[str, wire.Report]]:
        """Take a complete snapshot, and leave the servers held."""
        await self.close(fence, **options)
        return await self.publish(fence)

    async def release(self, fence: Fence, operation: str = "resume") -> None:
        for name in (*self.resources, "policy", "agent"):
            await self.ask(name, operation, release(fence))

    async def stage(self, fence: Fence, snapshot: str, saved: Mapping[str, wire.Report]) -> None:
        for name in self.servers:
            await self.ask(name, "fence", wire.FenceOff(fence=fence, lease_s=60, **TIMED))
        await self.drain(fence)
        for name in self.servers:
            await self.ask(name, "restore", stage(fence, snapshot, saved[name].files))


def control(server: Any, token: str = TOKEN) -> httpx.AsyncClient:
    return httpx.AsyncClient(
        transport=InProcess(server.app),
        base_url="http://localhost",
        headers={"authorization": f"Bearer {token}", "content-type": "application/json"},
        timeout=None,
    )


async def send(client: httpx.AsyncClient, operation: str, message: Any) -> httpx.Response:
    path = operation if operation.startswith("/") else f"{wire.CHECKPOINT}/{operation}"
    return await client.post(path, json=strict.write(message))


def report(response: httpx.Response) -> wire.Report:
    assert response.status_code == 200, response.text
    sent = strict.read(wire.WireReport, response.json(), "report")
    return wire.Report.from_wire(sent)


def reply_of(response: httpx.Response) -> wire.RunReply:
    assert response.status_code == 200, response.text
    return strict.read(wire.RunReply, response.json(), "/run")


# -- messages --------------------------------------------------------------------------------------


def fence(sequence: int, incarnation: int = 1, root: str = "root") -> Fence:
    return Fence(root, incarnation, sequence)


def folder_of(fence: Fence) -> str:
    return f"tmp_{fence.incarnation:06}-{fence.sequence:06}_abcdef01"


def status(fence: Fence) -> wire.Control:
    return wire.Control(fence=fence, **TIMED)


def prepare(fence: Fence, **options: Any) -> wire.Prepare:
    return wire.Prepare(fence=fence, **{"lease_s": 60.0, **TIMED, **options})


def drain(fence: Fence, timeout_s: float = 30.0) -> wire.Drain:
    return wire.Drain(fence=fence, label="test", timeout_s=timeout_s)


def commit(fence: Fence, continuations: tuple[wire.Continuation, ...] = ()) -> wire.Commit:
    return wire.Commit(fence=fence, folder=folder_of(fence), continuations=continuations, **TIMED)


def release(fence: Fence) -> wire.Release:
    return wire.Release(fence=fence, **TIMED)


def stage(fence: Fence, snapshot: str, files: tuple[FileEntry, ...]) -> wire.Stage:
    return wire.Stage(fence=fence, snapshot=snapshot, files=files, **TIMED)


def run_request(rollout: str = ROLLOUT, **changes: Any) -> wire.RunRequest:
    fields: dict[str, Any] = {"attempt_index": 0, "incarnation": 1, "expect": "fresh"} | changes
    fields.setdefault("lineage", fields["attempt_index"] if fields["expect"] == "fresh" else 0)
    fields.setdefault("task", {"turns": 3, "say": "hello"})
    return wire.RunRequest(rollout_id=rollout, **fields)
