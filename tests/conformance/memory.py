"""The conformance suite on the in-memory participant."""

from __future__ import annotations

from quiesce.checks.memory import MemoryParticipant
from quiesce.testing import Conformance


class MemorySuite(Conformance):
    virtual_time = True

    async def make(self) -> MemoryParticipant:
        return MemoryParticipant("memory", called_by={"trainer"})

    async def work(self, participant: MemoryParticipant, number: int) -> None:
        participant.work(f"turn {number}")

    async def observe(self, participant: MemoryParticipant) -> list[str]:
        return list(participant.items)

    async def in_another_process(self, participant: MemoryParticipant) -> MemoryParticipant:
        return participant  # It acts as the server, which both processes reach.

    async def is_held(self, participant: MemoryParticipant) -> bool:
        return participant.is_held
