"""The part of the oracle that checks holds, start-overs and `save_before` while the job runs."""

from __future__ import annotations

import asyncio
import json
from typing import TYPE_CHECKING

from quiesce import Saved, SkipReason
from tests.simulation.agents import TOOL_S
from tests.simulation.model import MODEL_S
from tests.simulation.story import now_s

if TYPE_CHECKING:
    from tests.simulation.job import SimulatedJob

UNDISTURBED_HOLD_S = MODEL_S + 2 * TOOL_S + 1
ALLOWED_DELAY_S = 10.0
SETTLED_S = 30.0  # A server that has been healthy for this long is in use again.
IN_THE_WAY = (SkipReason.PAUSED, SkipReason.ATTEMPT_IN_PROGRESS)


class Watch:
    def __init__(self, job: SimulatedJob) -> None:
        self._job, self._cluster, self._story = job, job.cluster, job.story
        self._lineages: dict[tuple[str, int], int] = {}  # The key is (rollout, incarnation).
        self._slow_tool_at_s = 0.0
        job.cluster.wire.on_request.append(self._on_request)

    def _on_request(self, server: str, path: str, body: bytes) -> None:
        if path == "/run":
            self._check_run(json.loads(body))
        elif path.endswith("/prepare") and (message := json.loads(body))["label"][:4] == "save":
            self._job.in_background(self._check_hold(server, message["fence"]))

    async def _check_hold(self, name: str, fence: dict) -> None:
        """Check that a fault extends the hold of a healthy server by at most 10 s."""
        cluster, trainer, began_s = self._cluster, self._job.trainer, now_s()
        gate = cluster.servers[name].gate
        while True:
            await asyncio.sleep(1)
            if not (gate.closed and gate.fence.sequence == fence["sequence"]):
                return
            is_ours = gate.fence.incarnation == fence["incarnation"]
            if trainer.process.killed or not (is_ours and cluster.is_healthy(name, began_s - 1)):
                return
            if any(tool.slow_calls for tool in cluster.tools.values()):
                self._slow_tool_at_s = now_s()
            since_s = max(began_s, self._slow_tool_at_s, *cluster.troubled_at_s.values())
            if now_s() > since_s + UNDISTURBED_HOLD_S + ALLOWED_DELAY_S:
                self._story.fail("a healthy server was held", f"{name}, since {began_s:.1f}")
                return

    def _check_run(self, run: dict) -> None:
        """Check that no history with turns is discarded while the trainer keeps running."""
        name, incarnation = run["rollout_id"], run["incarnation"]
        before = self._lineages.get((name, incarnation), run["lineage"])
        self._lineages[name, incarnation] = max(before, run["lineage"])
        turns = self._cluster.wire.turns.get((name, before, incarnation), 0)
        if run["lineage"] <= before or not turns:
            return
        entry = self._job.trainer.rl.ledger.get(name)
        reason, detail = entry.reason if entry else "", f"{name} after {turns} turns"
        service = {"tool_server": "tools", "model_server": "policy"}.get(reason)
        agents = [it for key, it in self._cluster.servers.items() if key.startswith("agent")]
        if service and any(service not in agent._router.reached for agent in agents):
            self._story.meet_limit("a server that an agent has never reached stays away", detail)
        else:
            self._story.fail(f"start-over: {reason}", detail)

    def check_last_save(self, outcome, began_s: float, seconds: float) -> None:
        """Check that `save_before` saves in time if every service has a healthy replica."""
        cluster = self._cluster
        if now_s() > began_s + seconds + 1.1:  # The release may take one extra second.
            self._story.fail("save_before was late", f"{now_s() - began_s:.1f} s of {seconds}")
        if isinstance(outcome, Saved) or outcome.reason in IN_THE_WAY or seconds < 10:
            return
        servers = cluster.setup.servers
        healthy = {it[:-2] for it in servers if cluster.is_healthy(it, began_s - SETTLED_S)}
        was_overtaken = "needed the time" in str(outcome)
        if healthy == {name[:-2] for name in servers} and not was_overtaken:
            self._story.fail("no last snapshot", outcome)
