"""The participants for the trainer's controller and data plane.

Each is built on protocols. Implement them in your trainer, or use the implementations here.
"""

from quiesce.participants.controller.arrays import packed_batch, padded_batch
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.loader import ListLoader, Loader
from quiesce.participants.controller.participant import Controller
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.controller.state import Found, Loaded, Records, RlCut, RlState, Watched
from quiesce.participants.controller.steps import StepRollouts
from quiesce.participants.controller.trajectory import Trajectory, trajectories, trajectory
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.data_plane.plane import (
    CAPTURE,
    TRAIN,
    Barrier,
    CaptureSink,
    DataPlane,
    Row,
    check_row,
)

__all__ = [
    "CAPTURE",
    "TRAIN",
    "Barrier",
    "CaptureSink",
    "Controller",
    "DataPlane",
    "DataPlanePart",
    "Found",
    "ListLoader",
    "Loaded",
    "Loader",
    "MemoryDataPlane",
    "Records",
    "RlController",
    "RlCut",
    "RlState",
    "RolloutPump",
    "Row",
    "StepRollouts",
    "Trajectory",
    "Watched",
    "check_row",
    "packed_batch",
    "padded_batch",
    "trajectories",
    "trajectory",
]
