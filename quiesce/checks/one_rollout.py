"""A minimal trainer for checks that save and restore one rollout on in-process servers."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from quiesce.checks.in_process import ByHost
from quiesce.fsm.ports.store import Fence
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import GymClient, GymServer
from quiesce.participants.gym.protocol import wire
from quiesce.servers.runs.server import RunServer
from quiesce.storage.format import names

TOKEN = "in-process"
ROLLOUT = "p7_g2"
SAVED, RESTORED = Fence("root", 1, 1), Fence("root", 2, 1)
TIMED: dict[str, Any] = {"label": "check", "timeout_s": 30.0}
Reports = Mapping[str, wire.Report]


class SingleRolloutTrainer:
    """Runs, saves and restores one rollout as a trainer would.

    Args:
        folder: The snapshot root of all servers.
        others: The policy and resource servers.
    """

    def __init__(
        self, folder: Path, task: dict[str, Any], agent: RunServer[Any], others: Sequence[Any]
    ) -> None:
        self._folder, self._task, self._agent = folder, task, agent
        hosts = {f"{number}.gym": server for number, server in enumerate((agent, *others))}
        listed = [
            GymServer(server.kind, server.name, f"http://{host}") for host, server in hosts.items()
        ]
        network = ByHost({host: server.app for host, server in hosts.items()})
        self.client = GymClient(listed, TOKEN, transport=network)
        self.actor = GymCoordinator(listed, TOKEN, transport=network)

    def run(self, number: int, **expected: Any) -> asyncio.Task[wire.RunReply]:
        """Start attempt `number` of the rollout, with `expected` as extra `RunRequest` fields.

        The returned task raises `Refused` if the server cannot continue the rollout.
        """
        request = wire.RunRequest(
            rollout_id=ROLLOUT,
            attempt_index=number,
            incarnation=number + 1,
            lineage=0,
            task=self._task,
            **{"with_journal": True, **expected},
        )
        return asyncio.create_task(self._agent.run(request))

    async def commit(self, closing: wire.Prepare) -> Reports:
        """Pause and save the servers, and return their reports. They stay paused.

        `closing` is the `prepare` request that begins the pause.
        """
        fence = closing.fence
        await self.actor.prepare_checkpoint(closing)
        await self.actor.drain(wire.Drain(fence=fence, **TIMED))
        (draft := self._folder / names.draft_name(fence)).mkdir()
        commit = wire.Commit(fence=fence, folder=draft.name, **TIMED)
        saved = await self.actor.commit_checkpoint(commit)
        draft.rename(self._folder / names.snapshot_name(fence))
        return saved

    async def restore(self, saved: Reports, fence: Fence = SAVED) -> None:
        """Restore all servers from a snapshot, and resume them.

        `fence` is the id of the save, and `saved` has the servers' reports of the files they wrote.
        """
        files = tuple(file for report in saved.values() for file in report.files)
        await self.actor.fence(wire.FenceOff(fence=RESTORED, lease_s=60.0, **TIMED))
        stage = wire.Stage(
            fence=RESTORED, snapshot=names.snapshot_name(fence), files=files, **TIMED
        )
        await self.actor.restore_checkpoint(stage)
        await self.actor.resume_checkpoint(wire.Release(fence=RESTORED, activate=True, **TIMED))

    async def finish_restored(self, saved: Reports) -> wire.RunReply:
        """Run the restored rollout to its end. Raise Refused if it cannot be continued."""
        for line in saved[self._agent.name].continuations:
            call = line.last_committed_model_call_id
            return await self.run(1, expect="continuation", expect_call=call)
        return await self.run(1, expect="finished")
