"""The Gym participant of a job on a cluster, which only makes copies while rollouts wait.

Checking 100,000 rollouts takes seconds. It is done after the release, so other participants' hooks
do not see the resulting facts. The data plane must check its rows then too, as `LogPart` does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from quiesce.fsm.ports.participant import Attempt, Facts
from quiesce.participants.gym.participant import JobGym
from quiesce.participants.gym.protocol import merge
from quiesce.participants.gym.protocol.recovery import Outlook


class ClusterGym(JobGym):
    """Checks the servers' reports against each other after the release."""

    async def _merge(
        self, attempt: Attempt, reports: merge.Reports, outlooks: Sequence[Outlook], /
    ) -> Facts:
        check = partial(asyncio.to_thread, self._merger.facts, reports, outlooks)
        return await attempt.after_release(check) or merge.facts_for_controller(reports, outlooks)
