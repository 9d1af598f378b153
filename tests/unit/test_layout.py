"""Who may import whom: the layout as a table."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter

import pytest

from tests.fresh import REPOSITORY

SERVERS = "participants/gym/servers"
# A row names only folders of rows above it, so that nothing imports upwards or in a circle.
MAY_IMPORT = {
    "fsm/tables": (),
    "fsm/ports": (),
    "fsm/running": ("fsm/tables", "fsm/ports"),
    "fsm/checking": ("fsm/tables",),
    "storage/disk": ("fsm/ports",),
    "storage/format": ("fsm/ports",),
    "storage/base": ("fsm/ports", "storage/format"),
    "storage/parts": ("fsm/ports", "storage/disk", "storage/format"),
    "storage/memory": ("fsm/ports", "storage/format", "storage/base", "storage/parts"),
    "storage/folder": (
        *("fsm/ports", "storage/disk", "storage/format"),
        *("storage/base", "storage/parts"),
    ),
    "storage/bucket": ("fsm/ports", "storage"),
    "participants": (),
    "participants/data_plane": ("fsm/ports", "storage/format"),
    "participants/transfer_queue": ("fsm/ports", "storage/parts", "participants/data_plane"),
    "participants/gym/protocol": ("fsm/ports", "fsm/tables", "storage/format"),
    "participants/gym/client": (
        *("fsm/ports", "fsm/tables/hold", "storage/format", "participants/gym/protocol"),
        "participants/cancellation",
    ),
    "participants/local": (
        *(
            "fsm/ports",
            "storage/disk",
            "participants/error_log",
            "participants/gym/protocol/values",
        ),
    ),
    "participants/replay": (
        *("fsm/ports/logs", "fsm/tables/run", "fsm/running/machine", "fsm/running/gc_control"),
        *("participants/gym/protocol/reply", "participants/gym/protocol/growing"),
        *("participants/gym/protocol/credentials", "participants/gym/protocol/values"),
    ),
    "participants/sandbox/inside": (),
    "participants/sandbox": ("fsm/ports", "storage/disk"),
    f"{SERVERS}/http": ("fsm/ports", "storage/format", "participants/gym/protocol"),
    f"{SERVERS}/hold": (
        *("fsm", "storage/disk", "storage/folder", "storage/format", "storage/parts"),
        *("participants/gym/protocol", f"{SERVERS}/http"),
    ),
    f"{SERVERS}/runs": (
        *("fsm/ports", "storage/format", "participants/replay", "participants/error_log"),
        *("participants/cancellation", "participants/gym/client", "participants/gym/protocol"),
        *(f"{SERVERS}/http", f"{SERVERS}/hold"),
    ),
    f"{SERVERS}/agent": (
        *("fsm/ports", "fsm/tables/run", "participants/replay", "participants/gym/protocol"),
        *(f"{SERVERS}/http", f"{SERVERS}/hold", f"{SERVERS}/runs"),
    ),
    f"{SERVERS}/policy": (
        *("fsm/ports", "participants/error_log", "participants/data_plane"),
        *("participants/gym/client", "participants/gym/protocol", "storage/disk"),
        *(f"{SERVERS}/http", f"{SERVERS}/hold"),
    ),
    f"{SERVERS}/program": (
        *("fsm/ports", "storage/folder", "storage/format", "participants/sandbox"),
        *("participants/replay/journal", "participants/gym/protocol"),
        *(f"{SERVERS}/http", f"{SERVERS}/hold", f"{SERVERS}/runs", f"{SERVERS}/policy/formats"),
    ),
    f"{SERVERS}/resource": (
        *("fsm/ports", "participants/replay", "participants/gym/protocol"),
        *(f"{SERVERS}/http", f"{SERVERS}/hold"),
    ),
    "participants/histories": (
        *("fsm/ports", "storage/disk", "storage/format", "participants/error_log"),
        *("participants/data_plane", "participants/replay", "participants/gym/protocol"),
        *(f"{SERVERS}/http", f"{SERVERS}/policy/formats", f"{SERVERS}/program"),
        "participants/gym/client/ray_handle",
    ),
    "participants/controller": (
        *("fsm/ports", "fsm/tables", "participants/error_log", "participants/histories"),
        *("participants/data_plane", "participants/gym/protocol", f"{SERVERS}/policy/formats"),
        "participants/cancellation",
    ),
    f"{SERVERS}/nemo": (
        *("fsm/ports", "participants/data_plane", "participants/replay", "participants/gym"),
    ),
    SERVERS: ("fsm/ports", "participants/replay", "participants/gym/client/tls"),
    "participants/gym": (
        *("fsm/ports", "fsm/tables", "storage/disk", "storage/format", "participants/data_plane"),
    ),
    "participants/testing": ("fsm", "storage", "participants"),
    "quiesce": ("fsm", "storage", "participants"),
}
# Of packages outside: where each may be imported. Optional extras, and what has one place.
PLACES = {
    "botocore": ("storage/bucket/clients",),
    "cloudpickle": ("participants/transfer_queue", "quiesce/jobs/serializing"),
    "obstore": ("storage/bucket",),
    "ray": (
        "participants/transfer_queue",
        "participants/gym/client",
        "quiesce/demo",
        "quiesce/preemption",
    ),
    "starlette": (SERVERS, "participants/testing", "quiesce/demo", "quiesce/jobs"),
    "tensordict": ("participants/transfer_queue",),
    "torch": ("participants/transfer_queue",),
    "transfer_queue": ("participants/transfer_queue",),
    "transitions": ("fsm/running/machine",),
    "uvicorn": (SERVERS, "participants/testing/in_process"),
}
# What decides never waits, looks at a clock or touches a file.
PURE = ("fsm/tables", "fsm/ports/outcome", "fsm/running/machine", "fsm/running/trace")
WAITING = {"asyncio", "threading", "os", "time", "httpx", "ray", "pathlib", "socket"}
TOPS = ("fsm", "storage", "participants", "quiesce")
MAX_FUNCTION_LINES = 60


@cache
def sources(folder: str) -> list[tuple[str, ast.Module]]:
    """Without what is only linked there: `quiesce/fsm` is `fsm`."""
    found = []
    for path in sorted((REPOSITORY / folder).rglob("*.py")):
        if not any(parent.is_symlink() for parent in path.parents):
            name = path.relative_to(REPOSITORY).with_suffix("").as_posix()
            found.append((name, ast.parse(path.read_text())))
    return found


@cache
def imported(tree: ast.AST) -> tuple[str, ...]:
    return tuple(_imported(tree))


def _imported(tree: ast.AST) -> Iterator[str]:
    """As paths: `from quiesce.fsm import tables` is fsm/tables, `import ray.util` is ray/util."""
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


@pytest.mark.parametrize("folder", MAY_IMPORT)
def test_a_folder_imports_only_what_its_row_names(folder: str) -> None:
    others = tuple(other for other in MAY_IMPORT if below(other, (folder,)) and other != folder)
    allowed = (folder, *MAY_IMPORT[folder])
    for path, tree in sources(folder):
        if not below(path, others):
            assert [n for n in imported(tree) if below(n, TOPS) and not below(n, allowed)] == [], (
                path
            )


def test_no_modules_import_each_other_in_a_cycle() -> None:
    """Imports inside functions and imports for annotations count too."""
    trees = {path.removesuffix("/__init__"): tree for top in TOPS for path, tree in sources(top)}
    graph = {
        path: {name if name in trees else name.rpartition("/")[0] for name in imported(tree)}
        - {path}
        for path, tree in trees.items()
    }
    TopologicalSorter(graph).prepare()  # Its CycleError lists the modules.


def test_rows_name_only_rows_above_them() -> None:
    rows = list(MAY_IMPORT)
    for number, (folder, allowed) in enumerate(MAY_IMPORT.items()):
        for name in allowed:
            above = rows[:number]
            assert below(name, tuple(above)) or any(below(row, (name,)) for row in above), folder


def test_every_folder_has_a_row_and_is_installed() -> None:
    """The build finds only what is in quiesce/, or is linked from there."""
    for top in TOPS:
        for path, _ in sources(top):
            folder = path.rpartition("/")[0]
            assert folder in TOPS or below(folder, tuple(MAY_IMPORT)), path
            packaged = REPOSITORY / (folder if top == "quiesce" else f"quiesce/{folder}")
            assert packaged.samefile(REPOSITORY / folder)


@pytest.mark.parametrize("package", PLACES)
def test_packages_with_a_place_are_imported_only_there(package: str) -> None:
    for top in TOPS:
        for path, tree in sources(top):
            if below(package, tuple(name.partition("/")[0] for name in imported(tree))):
                assert below(path, PLACES[package]), path


def test_what_decides_never_waits() -> None:
    for path, tree in sources("fsm"):
        if below(path, PURE):
            assert not {name.partition("/")[0] for name in imported(tree)} & WAITING, path


def test_only_storage_disk_touches_the_disk() -> None:
    """So that a shim over one module sees every file operation."""
    for path, tree in sources("storage"):
        if not below(path, ("storage/disk",)):
            packages = {name.partition("/")[0] for name in imported(tree)}
            assert not packages & {"shutil", "fcntl", "tempfile", "ctypes"}, path
            text = (REPOSITORY / f"{path}.py").read_text()
            calls = (" os.rename", " os.fsync", " .unlink(", " .write_text(", " .write_bytes(")
            assert not [call for call in calls if call in text], path


def test_functions_stay_readable() -> None:
    long = []
    for top in TOPS:
        for path, tree in sources(top):
            for node in ast.walk(tree):
                if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                    length = (node.end_lineno or node.lineno) - node.lineno + 1
                    if ast.get_docstring(node) is not None:  # documentation is not complexity
                        length -= (node.body[0].end_lineno or 0) - node.body[0].lineno + 1
                    if length > MAX_FUNCTION_LINES:
                        long.append(f"{path}: {node.name} has {length} lines")
    assert long == []
