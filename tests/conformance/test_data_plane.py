"""Conformance of `DataPlanePart`, which saves and restores the rows of any data plane."""

from __future__ import annotations

import tempfile
from pathlib import Path

from quiesce.participants.data_plane.log_participant import LogPart
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.participant import DataPlanePart
from tests.conformance.data_planes import DataPlaneConformance


class TestLogDataPlane(DataPlaneConformance):
    async def make(self) -> DataPlanePart:
        return LogPart(LogDataPlane(Path(tempfile.mkdtemp(dir=self.folder))))


class TestMemoryDataPlane(DataPlaneConformance):
    async def make(self) -> DataPlanePart:
        return DataPlanePart(MemoryDataPlane())
