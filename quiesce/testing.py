"""Conformance suites and checks for your own components (extra `testing`).

>>> from quiesce.testing import Conformance, check_loop

The suites:

- `Conformance` tests a participant (docs/parts/write-a-participant.md).
- `ServerConformance` tests a Gym server in another language (specs/wire.md).
- `SandboxConformance` tests a sandbox (docs/reference/write-a-sandbox.md).
- The others test a trainer's own `RlState`, `DataPlane`, `CaptureSink` or `Barrier`
  (docs/parts/embed.md).

The checks, which also need the extra `server`:

- `check_job` tests whether a crash changes a job's results (docs/reference/check-loop.md).
- `check_loop` tests an agent loop (docs/reference/check-loop.md).
- `check_local_loop` tests a local rollout (docs/reference/local-rollouts.md).
- `check_program` tests an agent that is a program (docs/reference/programs.md).
- `check_sessions` tests an environment (docs/reference/environments.md).
- `replay` runs a saved history through a changed loop (docs/reference/check-loop.md).
"""

import importlib
from typing import TYPE_CHECKING, Any

from quiesce.util.importing import missing_extra

try:
    from quiesce.checks.conformance import Conformance
    from quiesce.checks.conformance.barrier import BarrierConformance
    from quiesce.checks.conformance.data_plane import (
        CaptureSinkConformance,
        DataPlaneConformance,
    )
    from quiesce.checks.conformance.plugin import IN_PROCESS
    from quiesce.checks.conformance.rl_state import RlStateConformance
    from quiesce.checks.conformance.sandbox import SandboxConformance
    from quiesce.checks.conformance.servers import ServerConformance
except ModuleNotFoundError as error:
    raise missing_extra("the conformance suite", "testing", error) from error

if TYPE_CHECKING:
    from quiesce.checks.drill.check import check_job
    from quiesce.checks.local_check import check_local_loop
    from quiesce.checks.loop_check import LoopReport, ToolCall
    from quiesce.checks.loop_check.check import check_loop
    from quiesce.checks.program_check import ProgramReport, check_program
    from quiesce.checks.replay_check.check import replay
    from quiesce.checks.replay_check.verdict import Verdict
    from quiesce.checks.session_check import check_sessions

__all__ = [
    "IN_PROCESS",
    "BarrierConformance",
    "CaptureSinkConformance",
    "Conformance",
    "DataPlaneConformance",
    "LoopReport",
    "ProgramReport",
    "RlStateConformance",
    "SandboxConformance",
    "ServerConformance",
    "ToolCall",
    "Verdict",
    "check_job",
    "check_local_loop",
    "check_loop",
    "check_program",
    "check_sessions",
    "replay",
]
_LAZY_NAMES = {
    "LoopReport": "checks.loop_check",
    "ProgramReport": "checks.program_check",
    "ToolCall": "checks.loop_check",
    "Verdict": "checks.replay_check.verdict",
    "check_job": "checks.drill.check",
    "check_local_loop": "checks.local_check",
    "check_loop": "checks.loop_check.check",
    "check_program": "checks.program_check",
    "check_sessions": "checks.session_check",
    "replay": "checks.replay_check.check",
}


def __getattr__(name: str) -> Any:
    """Import the checks on first use, because only they need the extra `server`."""
    if name not in _LAZY_NAMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        module = importlib.import_module(f"quiesce.{_LAZY_NAMES[name]}")
    except ModuleNotFoundError as error:
        raise missing_extra(name, "testing,server", error) from error
    return getattr(module, name)
