"""What a controller reports to monitors, which can read it without importing a controller."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from attrs import frozen

Name = Literal[
    "turns_redone", "tokens_redone", "rollouts_dropped", "rollouts_masked", "rollouts_recovered",
    "start_overs", "ends", "held_s",
]  # fmt: skip
MEANINGS: Mapping[Name, str] = {
    "turns_redone": "Model calls whose replies were thrown away",
    "tokens_redone": "Tokens that those calls had generated",
    "rollouts_dropped": "Rollouts of groups that were dropped",
    "rollouts_masked": "Rollouts that were left out of their group after an outage",
    "rollouts_recovered": "Rollouts that continued after their server was lost",
    "start_overs": "Histories that were thrown away",
    "ends": "Replies of agent servers",
    "held_s": "Seconds for which rollouts were held",
}
RESTORE = "restore"
STEP_MISMATCH = "step_mismatch"  # A restore treated a step as trained, but the trainer repeats it.
UNUSED = "unused"  # A model call was captured, but is in no history.


@frozen
class Waiting:
    """The rollouts that are blocked by a lost or unreachable server.

    Attributes:
        rollouts: How many have not continued since then.
        servers: The servers that did not respond when they were last tried.
    """

    rollouts: int = 0
    servers: tuple[str, ...] = ()
