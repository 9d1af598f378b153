"""Engines that receive a preemption notice."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from quiesce import Config, Engine, MemoryParticipant, MemoryStore


def new() -> tuple[Engine, MemoryParticipant]:
    participant = MemoryParticipant()
    return Engine(Config(snapshot_attempt_interval_s=7), MemoryStore(), [participant]), participant


def now_s() -> float:
    return asyncio.get_running_loop().time()


def notice_at(at_s: float, left_s: Any) -> Callable[[], Any]:
    return lambda: left_s if now_s() >= at_s else None
