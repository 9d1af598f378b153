"""Install each extra and each example's requirements without a lock, and import what they are for.

Run it with `make test-unlocked`. All other suites use locks, so they pass even if a user's
installation has stopped working. torch stays the build that the Makefile has chosen, because its
newest one takes gigabytes.
"""

from __future__ import annotations

import argparse
import ast
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Sequence
from pathlib import Path

from tests.fresh import REPOSITORY, Fresh

UV = Path(sys.executable).with_name("uv")
# The modules that each extra must make importable.
EXTRAS = {
    "server": "quiesce.gym quiesce.jobs.job quiesce.servers.agent.server uvicorn",
    "cluster": "quiesce.jobs.cluster.launcher ray.dashboard.modules.job.common",
    "parquet": "pyarrow.parquet",
    "excel": "quiesce.run.task_files.excel_reader",
    "demo": "quiesce.demo.scripted gymnasium rich",
    "llm": "gguf huggingface_hub xllamacpp",
    "ray": "ray quiesce.participants.gym.client.actor",
    "tq": "quiesce.transfer_queue transfer_queue",
    "nemo-gym": "nemo_gym.server_utils quiesce.gym",
    "object-store": "quiesce.object_store botocore.session",
    "metrics": "quiesce.metrics",
    "otel": "quiesce.spans opentelemetry.trace",
    "testing": "quiesce.testing hypothesis pytest",
    "dev": "quiesce.testing mypy xdist",
}
EXAMPLES = sorted(
    f"examples/{path.parent.name}" for path in REPOSITORY.glob("examples/*/requirements.txt")
)
WITH_TORCH = (
    "tq",
    "examples/skyrl",
    "examples/textarena",
    "examples/tinker",
    "examples/trl",
    "examples/verl",
)
WITH_OLDEST_PYTHON = ("examples/agents", "examples/verl")


def imports_of(name: str) -> list[str]:
    """Return the import statements of an extra, or those of an example except for its own files."""
    if name in EXTRAS:
        return [f"import {module}" for module in EXTRAS[name].split()]
    paths = sorted((REPOSITORY / name).glob("*.py"))
    skipped = {"__future__", *(path.stem for path in paths)}
    statements = []
    for path in paths:
        for node in ast.parse(path.read_text(encoding="utf-8")).body:
            if isinstance(node, ast.Import | ast.ImportFrom):
                module = node.module if isinstance(node, ast.ImportFrom) else node.names[0].name
                if module not in skipped:
                    statements.append(ast.unparse(node))
    return statements


def check(name: str, wheel: Path, oldest_python: str, folder: Path) -> None:
    """Install one extra or example in `folder`. Raise CalledProcessError if anything fails."""

    def run(*command: str | Path) -> None:
        subprocess.run(command, cwd=folder, check=True)

    environment = folder / "venv"
    python = environment / "bin" / "python"
    if name in WITH_TORCH:
        base = ".venv-torch-oldest" if name in WITH_OLDEST_PYTHON else ".venv-torch"
        run("cp", "--archive", REPOSITORY / base, environment)
    else:
        base = oldest_python if name in WITH_OLDEST_PYTHON else sys.executable
        run(UV, "venv", "--quiet", "--python", base, environment)
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text(encoding="utf-8"))
    excluded = folder / "excluded.txt"
    excluded.write_text("\n".join(project["tool"]["lock"]["exclude"]))
    if name in EXTRAS:
        packages = [f"{wheel}[{name}]"]
    else:
        packages = [f"{wheel}[server]", "-r", str(REPOSITORY / name / "requirements.txt")]
    run(UV, "pip", "install", "--quiet", "--python", python, "--excludes", excluded, *packages)
    # Some packages call outside hosts when they are imported.
    on_loopback = shlex.split(os.environ["ON_LOOPBACK"])
    run(*on_loopback, python, "-I", "-c", "\n".join(imports_of(name)))


def main(arguments: Sequence[str] | None = None) -> int:
    names = [*EXTRAS, *EXAMPLES]
    parser = argparse.ArgumentParser(prog="make test-unlocked", description=__doc__)
    parser.add_argument("names", nargs="*", help="only these extras and examples")
    parser.add_argument("--oldest-python", required=True, help="the path of Python 3.12")
    given = parser.parse_args(arguments)
    if unknown := [name for name in given.names if name not in names]:
        parser.error(f"There is no {unknown[0]}. Choose from: {', '.join(names)}.")
    names = given.names or names

    failed = []
    with tempfile.TemporaryDirectory(prefix="quiesce-unlocked-") as temporary:
        fresh = Fresh(Path(temporary, "build"))
        wheel = fresh.build("--wheel", fresh.source)
        for name in names:
            folder = Path(tempfile.mkdtemp(dir=temporary))
            started_at = time.monotonic()
            try:
                check(name, wheel, given.oldest_python, folder)
            except subprocess.CalledProcessError:
                failed.append(name)
            shutil.rmtree(folder)
            outcome = "FAILED" if name in failed else "passed"
            print(f"{name:24}{outcome}{time.monotonic() - started_at:6.0f} s", flush=True)
    print(f"{len(names) - len(failed)} passed, {len(failed)} failed")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
