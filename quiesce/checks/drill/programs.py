"""The program server of a drill, in a module that only the workers of programs import."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from quiesce.participants.gym.protocol import wire
from quiesce.sandboxes.program.runs import ProgramRun
from quiesce.sandboxes.program.server import ProgramServerCore, ProgramSettings


class DrilledProgramServer(ProgramServerCore):
    """Calls `note_refusal` with a rollout's id and the reason if it cannot resume that rollout."""

    def __init__(self, settings: ProgramSettings, note_refusal: Callable[[str, str], None]) -> None:
        super().__init__(settings)
        self._note_refusal = note_refusal

    async def _precopy(self, message: wire.Precopy) -> wire.Report:
        """Wait for the save points in progress, so that a restore always finds the same ones."""
        for run in self._running():
            await run.until_copied()
        return await super()._precopy(message)

    async def _resume(self, run: ProgramRun) -> Any:
        result = await super()._resume(run)
        if run.refusal is not None:
            self._note_refusal(run.rollout_id, run.refusal.detail)
        return result
