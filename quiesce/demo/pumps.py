"""The demo's training loop, which claims complete groups, pretends to learn and checkpoints."""

from __future__ import annotations

import asyncio
import json
import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from quiesce.demo.anchors import Anchors
from quiesce.demo.evidence import chained
from quiesce.fsm.ports.outcome import Anchor
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.training_rows import digest


def advantages(rewards: Sequence[float]) -> list[float]:
    """Return each reward's distance from its group's mean, in standard deviations."""
    mean, spread = statistics.fmean(rewards), statistics.pstdev(rewards)
    return [0.0 if spread == 0 else (reward - mean) / spread for reward in rewards]


class TrainPump:
    """Runs one optimizer step at a time. The policy version equals the step number.

    Args:
        groups_per_step: How many complete groups a step uses. The last step uses what is left.
        notes_chains: Whether to record, for the audit, how many calls of each row form one prefix
            chain.
    """

    def __init__(
        self,
        rl: RlController,
        anchors: Anchors,
        *,
        groups_per_step: int,
        notes_chains: bool = False,
    ) -> None:
        if groups_per_step < 1:
            raise ValueError("groups_per_step must be at least 1")
        self.rl, self.anchors, self.groups_per_step = rl, anchors, groups_per_step
        self.anchor, self._notes_chains = anchors.newest(), notes_chains

    def load(self, anchor: Anchor | None) -> None:
        """Continue from the checkpoint that a restore named (R6).

        Raises ValueError if it is missing or damaged, or does not match the anchor or the ledger's
        step.
        """
        if anchor is not None:
            self.anchors.load(anchor)
        self.anchor = self.anchors.newest()
        if self.anchor.step != self.rl.step:
            raise ValueError(
                f"the checkpoint is of step {self.anchor.step}, the ledger of step {self.rl.step}"
            )

    async def run(self, steps: int | None = None) -> None:
        """Train until step `steps` is durable, or until no more groups will arrive."""
        while steps is None or self.rl.step < steps:
            heard = self.rl.bell.heard()
            step, groups = self.rl.step + 1, self._next_groups()
            if groups == 0:
                return
            if await self.rl.claim(step, groups) is None:
                await heard.wait()
            else:
                await self._train(step)

    def _next_groups(self) -> int:
        """Return how many groups the next step waits for, or 0 if there is no next step."""
        if not self.rl.loader.exhausted:
            return self.groups_per_step
        return min(self.groups_per_step, self.rl.open_groups)

    async def _train(self, step: int) -> None:
        """Pretend to train on the step's rows, and commit the step by writing its checkpoint."""
        rows = await self.rl.rows(step)
        body = learn(step, rows, self.anchor)
        if self._notes_chains:
            for rollout_id, row in rows.items():
                body["rows"][rollout_id]["chained"] = chained(row)

        async def write_anchor() -> None:
            """Write the checkpoint in a thread, and wait for it even if cancelled."""
            writing = asyncio.ensure_future(asyncio.to_thread(self.anchors.write, step, body))
            try:
                self.anchor = await asyncio.shield(writing)
            finally:
                await asyncio.wait({writing})  # No checkpoint may appear after a cancellation.

        await self.rl.commit(step, write_anchor)


def learn(step: int, rows: Mapping[str, Mapping[str, Any]], before: Anchor) -> dict[str, Any]:
    """Build a step's checkpoint, with enough about each row for the audit to count it once."""
    groups: dict[str, list[str]] = {}
    for rollout_id, row in rows.items():
        groups.setdefault(row["group"], []).append(rollout_id)
    used = {}
    for members in groups.values():
        values = advantages([rows[rollout_id]["reward"] for rollout_id in members])
        for rollout_id, advantage in zip(members, values, strict=True):
            row = rows[rollout_id]
            result = json.loads(row["result"])
            used[rollout_id] = {"digest": digest(row), "advantage": advantage, "result": result}
    return {"step": step, "version": step, "parent": before.fingerprint, "rows": used}
