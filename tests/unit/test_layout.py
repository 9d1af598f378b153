"""Rules for the source code, apart from the layers that import-linter checks (pyproject.toml)."""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter

import pytest

from tests.fresh import REPOSITORY
from tests.sources import TOPS, sources

SERVERS = "quiesce/servers"
# Where each third-party package may be imported: optional extras, and packages with a single use.
PLACES = {
    "botocore": ("storage/bucket/requests",),
    "cloudpickle": (
        "participants/transfer_queue",
        "quiesce/jobs/launching/serializing",
        "quiesce/jobs/session_dict",
        "storage/journal/pickling",
    ),
    "dotenv": ("quiesce/jobs/workers/users_keys", "quiesce/sandboxes/terminal/compose_file"),
    "obstore": ("storage/bucket",),
    "ray": (
        "participants/transfer_queue",
        "participants/gym/client",
        "quiesce/demo",
        "quiesce/jobs/cluster",
        "quiesce/engine/preemption",
        "quiesce/integrations/verl/manager",
    ),
    "starlette": (
        *(SERVERS, "quiesce/sandboxes/program", "quiesce/sandboxes/terminal", "quiesce/checks"),
        *("quiesce/integrations", "quiesce/demo", "quiesce/jobs"),
    ),
    "tensordict": ("participants/transfer_queue", "quiesce/integrations/verl/manager"),
    "torch": ("participants/transfer_queue",),
    "transfer_queue": ("participants/transfer_queue", "quiesce/integrations/verl/manager"),
    "transitions": ("fsm/running/machine",),
    "uvicorn": (SERVERS, "quiesce/integrations/nemo_gym", "quiesce/checks/in_process"),
    "verl": ("quiesce/integrations/verl/manager",),
}
# Modules with decision logic never wait, read a clock or touch a file.
PURE = ("fsm/tables", "fsm/ports/outcome", "fsm/running/machine", "fsm/running/trace")
WAITING = {"asyncio", "threading", "os", "time", "httpx", "ray", "pathlib", "socket"}


@cache
def imported(tree: ast.AST) -> tuple[str, ...]:
    return tuple(_imported(tree))


def _imported(tree: ast.AST) -> Iterator[str]:
    """Yield the imports as paths, such as fsm/tables for `from quiesce.fsm import tables` and
    ray/util for `import ray.util`."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            names = [f"{node.module}.{alias.name}" for alias in node.names]
        else:
            continue
        for name in names:
            path = name.replace(".", "/")
            ours = path.removeprefix("quiesce/")
            yield ours if ours.startswith(("fsm/", "participants/", "storage/")) else path


def below(path: str, folders: tuple[str, ...]) -> bool:
    return any(path == folder or path.startswith(f"{folder}/") for folder in folders)


def test_no_modules_import_each_other_in_a_cycle() -> None:
    """Imports inside functions and imports for annotations count too."""
    trees = {path.removesuffix("/__init__"): tree for top in TOPS for path, tree in sources(top)}
    graph = {
        path: {name if name in trees else name.rpartition("/")[0] for name in imported(tree)}
        - {path}
        for path, tree in trees.items()
    }
    TopologicalSorter(graph).prepare()  # Its CycleError lists the modules.


@pytest.mark.parametrize("package", PLACES)
def test_restricted_packages_are_imported_only_where_allowed(package: str) -> None:
    for top in TOPS:
        for path, tree in sources(top):
            if below(package, tuple(name.partition("/")[0] for name in imported(tree))):
                assert below(path, PLACES[package]), path


def test_decision_logic_imports_no_io_clock_or_concurrency_module() -> None:
    for path, tree in sources("fsm"):
        if below(path, PURE):
            assert not {name.partition("/")[0] for name in imported(tree)} & WAITING, path


def test_only_storage_disk_touches_the_disk() -> None:
    """This lets a shim over one module intercept every file operation."""
    for path, tree in sources("storage"):
        if not below(path, ("storage/disk",)):
            packages = {name.partition("/")[0] for name in imported(tree)}
            if path == "storage/journal/journal":
                packages.remove("ctypes")  # It calls only Python's garbage collector.
            assert not packages & {"shutil", "fcntl", "tempfile", "ctypes"}, path
            text = (REPOSITORY / f"{path}.py").read_text()
            calls = ("os.rename", "os.fsync", ".unlink(", ".write_text(", ".write_bytes(")
            assert not [call for call in calls if call in text], path


def test_public_class_names_are_unique() -> None:
    classes = [node for top in TOPS for _, tree in sources(top) for node in tree.body]
    names = Counter(node.name for node in classes if isinstance(node, ast.ClassDef))
    assert [name for name, count in names.items() if count > 1 and name[0] != "_"] == []


def test_no_test_module_is_imported() -> None:
    """Put what tests share in a support module. A text search also finds programs in strings."""
    statement = re.compile(r"(?:from|import) tests[\w.]*(?:\.| import (?:\([^)]*|.*)\b)test_\w+")
    paths = [path for top in ("tests", "benchmarks") for path in (REPOSITORY / top).rglob("*.py")]
    assert [(path, found) for path in paths for found in statement.findall(path.read_text())] == []
