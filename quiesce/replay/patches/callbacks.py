"""Attributes each callback of an event loop to its run."""

from __future__ import annotations

import asyncio

from quiesce.replay import executing
from quiesce.replay.patches.replacing import replace


def install() -> None:
    replace((asyncio.Handle, "_run", executing.follow_callbacks), mark="of_the_executing_run")
