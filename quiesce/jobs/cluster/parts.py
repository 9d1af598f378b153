"""The participants of a job on a cluster, which only make copies while rollouts wait (C9).

Checking 100,000 rollouts and their rows takes seconds. These classes do it after the release, so
other participants' hooks do not see the resulting facts. They must be used together.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Sequence
from functools import partial

from quiesce.fsm.ports.participant import Attempt, Facts
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.gym.participant import Gym
from quiesce.participants.gym.protocol import merge
from quiesce.participants.gym.protocol.recovery import Outlook


class ClusterGym(Gym):
    """Checks the servers' reports against each other after the release."""

    async def _merge(
        self, attempt: Attempt, reports: merge.Reports, outlooks: Sequence[Outlook], /
    ) -> Facts:
        check = partial(asyncio.to_thread, merge.commit_facts, reports, outlooks)
        return await attempt.after_release(check) or merge.facts_for_controller(reports, outlooks)


class ClusterDataPlanePart(DataPlanePart):
    """Clones the plane at the cut, and checks and writes the clone after the release."""

    plane: MemoryDataPlane

    async def cut(self, attempt: Attempt) -> Facts:
        at_cut = copy.copy(self)  # It shares the record of what earlier snapshots hold.
        at_cut.plane, self._restored = self.plane.clone(), {}
        return await attempt.after_release(partial(DataPlanePart.cut, at_cut, attempt))
