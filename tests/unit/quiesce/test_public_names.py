"""The names that semantic versioning covers (docs/reference/compatibility.md).

Removing one requires a new major version.
"""

from __future__ import annotations

import ast
import importlib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PUBLIC = {
    "quiesce": (
        "AbortReason Aborted Anchor AsyncBarrier Attempt BlockingEngine Cause Config Elsewhere "
        "Engine Fault FolderStore InvariantError MemoryParticipant MemoryStore NotReleased "
        "Participant QuiesceError RayCluster Refused "
        "Restore RestoreFailed RestoreToken Restored Sampling SaveOutcome "
        "Saved SavedPart Skip SkipReason Skipped SnapshotRejected TooManyFailures "
        "Unavailable Unresolved Unresponsive "
        "ActivePause BlockingPause NotPaused Pause PauseFailed Paused "
        "Estimate Preemption Signal ray_drain SessionDict call_id checkpointed elapsed step "
        "BlockingJob CommandAgent Job JobError Preempted Rollout RolloutsFailed SetupError Tool "
        "Archive CommandResult Terminal TerminalAgent VerifiersAgent "
        "AgentOptions ConfigOptions PolicyOptions"
    ),
    "quiesce.controller": (
        "Barrier CAPTURE CaptureSink Controller DataPlane DataPlanePart Found ListLoader Loaded "
        "Loader MemoryDataPlane Records RlController RlCut RlState RolloutPump Row StepRollouts "
        "TRAIN Trajectory Watched check_row trajectories trajectory packed_batch padded_batch"
    ),
    "quiesce.gym": (
        "AgentServer Finished Gym GymServer HttpSink GymCoordinator PolicyServer ProgramServer "
        "ResourceServer RunReply RunRequest SessionCodec StepFailed receiving serve "
        "start_actor step PauseRoutes Outage checkpointed_nemo_server"
    ),
    "quiesce.harbor": "checked_tasks tasks terminus_2",
    "quiesce.local": "LocalJob LocalRollouts Provenance checkpointed play recorded",
    "quiesce.object_store": "BucketStore",
    "quiesce.rollouts": "History Runner ToolCall conversation read",
    "quiesce.sandbox": (
        "CommandSandbox ContainerSandbox Contents ExecRequest ExecResult ExecSandbox Exit "
        "GvisorSandbox IncompleteState Launch NemoGymProvider OverlaySandbox Program Provider "
        "Sandbox SandboxDied SandboxError State StateRejected"
    ),
    "quiesce.testing": (
        "BarrierConformance CaptureSinkConformance Conformance DataPlaneConformance IN_PROCESS "
        "LoopReport ProgramReport RlStateConformance SandboxConformance ServerConformance "
        "ToolCall Verdict check_job check_local_loop check_loop check_program check_sessions replay"
    ),
    "quiesce.transfer_queue": (
        "TransferQueue TransferQueuePlane TransferQueueRows TransferQueueSink connect start stop"
    ),
    "quiesce.verl": "MODEL_URL",
}
UNDOCUMENTED = {"SaveOutcome", "Records", "Row", "CAPTURE", "TRAIN"}  # Aliases and constants.


def declared(module: str) -> list[str]:
    """Read `__all__` from the source, because importing `transfer_queue` needs its extra."""
    path = ROOT / module.replace(".", "/")
    source = path.with_suffix(".py") if path.with_suffix(".py").exists() else path / "__init__.py"
    for node in ast.parse(source.read_text(encoding="utf-8")).body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
            return list(ast.literal_eval(node.value))
    raise AssertionError(f"{module} has no __all__")


@pytest.mark.parametrize("module", PUBLIC)
def test_each_module_exports_exactly_the_listed_names(module: str) -> None:
    assert sorted(declared(module)) == sorted(PUBLIC[module].split())


@pytest.mark.parametrize("module", ["quiesce", "quiesce.controller", "quiesce.gym"])
def test_every_public_name_exists_and_has_a_docstring(module: str) -> None:
    imported = importlib.import_module(module)
    for name in declared(module):
        value = getattr(imported, name)
        assert name in UNDOCUMENTED or (value.__doc__ or "").strip(), f"{name} has no docstring"


@pytest.mark.parametrize("name", ["Engine", "BlockingEngine"])
def test_every_public_member_of_an_engine_has_a_docstring(name: str) -> None:
    engine = getattr(importlib.import_module("quiesce"), name)
    words = [word for word in dir(engine) if not word.startswith("_")]
    assert [word for word in words if not (getattr(engine, word).__doc__ or "").strip()] == []


def test_both_engines_have_the_same_public_members_with_known_exceptions() -> None:
    from quiesce import BlockingEngine, Engine

    words = {
        kind: {word for word in dir(kind) if not word.startswith("_")}
        for kind in (Engine, BlockingEngine)
    }
    # BlockingEngine has its own thread, so it needs methods to check for errors and to run code
    # there, and it opens by itself. Engine exposes more state to the owner of its event loop.
    assert words[BlockingEngine] - words[Engine] == {"check", "call", "entered"}
    assert words[Engine] - words[BlockingEngine] == {"open", "activity", "cut_over", "handed_over"}


def test_the_package_has_a_py_typed_marker() -> None:
    assert (ROOT / "quiesce/py.typed").exists()
