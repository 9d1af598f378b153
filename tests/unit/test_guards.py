"""The tests that judge whole jobs know only public names, so they hold for any design."""

import ast
import importlib

import pytest

from tests.fresh import REPOSITORY

GUARDS = (
    "crashes/test_job_power_cuts.py",
    "jobs/agents.py",
    "jobs/support.py",
    "jobs/test_kills.py",
    "jobs/trainer.py",
    "released/jobs.py",
    "released/programs.py",
    "released/test_jobs.py",
    "released/test_programs.py",
    "simulation/jobs/*.py",
)
# It starts a job's servers in simulated processes, and judges nothing.
ADAPTER = REPOSITORY / "tests/simulation/jobs/machine.py"
PUBLIC = {"quiesce", *(f"quiesce.{name}" for name in ("cli", "gym", "rollouts", "transfer_queue"))}


def imported_by(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def is_public(name):
    if name.startswith("quiesce.demo."):  # These start the servers that a job uses.
        return True
    module, _, last = name.rpartition(".")
    return name in PUBLIC or (module in PUBLIC and last in importlib.import_module(module).__all__)


@pytest.mark.parametrize("pattern", GUARDS)
def test_a_guard_imports_only_public_names(pattern):
    paths = set((REPOSITORY / "tests").glob(pattern)) - {ADAPTER}
    ours = {name for path in paths for name in imported_by(path) if name.startswith("quiesce")}
    assert paths
    assert {name for name in ours if not is_public(name)} == set()
