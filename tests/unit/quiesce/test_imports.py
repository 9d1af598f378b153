"""The modules that importing quiesce loads, and the ones that it defers."""

from __future__ import annotations

import subprocess
import sys

import pytest

import quiesce

EXTRAS = ("obstore", "ray", "starlette", "tensordict", "torch", "transfer_queue", "uvicorn")


def test_the_public_package_needs_no_extra() -> None:
    """In a fresh process, `import quiesce` loads no module of an optional extra."""
    code = (
        "import sys, quiesce, quiesce.cli, quiesce.gym, quiesce.controller\n"
        "import quiesce.participants.gym.participant\n"  # `quiesce verify` loads this module.
        f"print([name for name in {EXTRAS} if name in sys.modules])"
    )
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert ran.stdout.strip() == "[]"


def test_other_commands_do_not_import_the_demos_dependencies() -> None:
    """`quiesce ls` registers the demo command, but only running the demo loads its dependencies."""
    code = (
        "import sys, quiesce.cli\n"
        "quiesce.cli.main(['ls', '/nowhere'])\n"
        "loaded = ('gymnasium', 'starlette', 'quiesce.demo.supervisor')\n"
        "print([name for name in loaded if name in sys.modules])"
    )
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert ran.stdout.strip() == "[]"


def test_public_submodules_are_imported_on_first_use() -> None:
    code = (
        "import sys, quiesce\n"
        "assert 'quiesce.rollouts' not in sys.modules\n"
        "quiesce.rollouts.read, quiesce.local.play, quiesce.gym.Gym, quiesce.sandbox.Sandbox\n"
        "quiesce.controller.Controller, quiesce.testing.Conformance, quiesce.metrics"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_the_supervisor_does_not_import_the_trainers_side() -> None:
    code = (
        "import gc, sys, quiesce.jobs.supervisor\n"
        "assert gc.isenabled() and 'Engine' in dir(quiesce)\n"
        "assert 'quiesce.engine.engine' not in sys.modules\n"
        "assert 'quiesce.participants.controller.controller' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_lazy_name_comes_from_its_module(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(quiesce._LAZY_NAMES, "LocalJob", "quiesce.local")
    assert quiesce.LocalJob is quiesce.local.LocalJob


def test_an_unknown_name_is_an_attribute_error() -> None:
    assert not hasattr(quiesce, "rolouts")
