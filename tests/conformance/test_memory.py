"""Conformance of `MemoryParticipant` in virtual time. Every rule applies to it."""

from __future__ import annotations

from tests.conformance.memory import MemorySuite


class TestMemory(MemorySuite):
    pass
