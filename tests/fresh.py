"""A fresh virtual environment in which quiesce is installed as a user would install it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).parents[1]
PACKAGES = ("fsm", "participants", "quiesce", "storage")


class Fresh:
    """A virtual environment whose interpreter is `python`. Packages are built from a copy of the
    source, because a build leaves files behind."""

    def __init__(self, folder: Path) -> None:
        uv = Path(sys.executable).with_name("uv")
        if not uv.exists():
            pytest.skip(f"needs {uv}: pip install uv")
        self._uv, self.folder = uv, folder
        self.python = folder / "venv" / "bin" / "python"
        self.source = folder / "quiesce"
        self.source.mkdir(parents=True)
        for name in ("pyproject.toml", "README.md", "LICENSE"):
            shutil.copy(REPOSITORY / name, self.source)
        for name in PACKAGES:
            self.copy(REPOSITORY / name, self.source / name)
        self._run("venv", "--quiet", "--python", sys.executable, str(folder / "venv"))

    @staticmethod
    def copy(source: Path, target: Path) -> None:
        leftovers = shutil.ignore_patterns("__pycache__", "*.egg-info", "build")
        shutil.copytree(source, target, symlinks=True, ignore=leftovers)

    def build(self, kind: str, source: Path) -> Path:
        """Build a `--wheel` or `--sdist` from a folder or an sdist, and return its path."""
        target = Path(tempfile.mkdtemp(dir=self.folder))
        self._run("build", "--quiet", kind, "--out-dir", str(target), str(source))
        return next(target.glob("quiesce-*"))

    def install(self, *packages: str) -> None:
        """Install packages from local paths or from the package index."""
        self._run("pip", "install", "--quiet", "--python", str(self.python), *packages)

    def git_url(self) -> str:
        """Commit the copy of the source to a repository of its own, and return its URL."""
        git = "git -c user.name=test -c user.email=test@example.invalid -c commit.gpgsign=false"
        self.shell(f"git init -q && git add . && {git} commit -qm test", self.source)
        return self.source.as_uri().replace("file://", "file://localhost")

    def activated(self) -> dict[str, str]:
        """Return the variables of a shell in which the environment is activated."""
        tools = self.folder / "tools"  # Expose only uv, whose own folder also has our `quiesce`.
        if not tools.exists():
            tools.mkdir()
            (tools / "uv").symlink_to(self._uv)
        path = os.pathsep.join([str(self.python.parent), str(tools), os.environ["PATH"]])
        return os.environ | {"PATH": path, "PYTHONPATH": ""}

    def shell(self, line: str, cwd: Path, status: int = 0) -> str:
        """Run a command as a user would in the activated environment, and return its output."""
        done = subprocess.run(
            ["bash", "-c", line],
            cwd=cwd,
            env=self.activated(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert done.returncode == status, f"{line}\n{done.stdout}"
        return done.stdout

    def _run(self, *arguments: str) -> None:
        done = subprocess.run(
            [str(self._uv), *arguments], capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
