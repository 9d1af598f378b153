"""Pin each dependency group of pyproject.toml in requirements/NAME.txt. Run by `make lock`.

Arguments go to `uv pip compile`. Without `--upgrade`, it keeps every pin that still fits.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO

REPOSITORY = Path(__file__).parents[1]
PYPROJECT = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())
SETTINGS = PYPROJECT["tool"]["lock"]
LOCKED = [
    name
    for name in PYPROJECT["dependency-groups"]
    if not SETTINGS["groups"].get(name, {}).get("skip")
]


def settings(group: str) -> dict:
    defaults = {"python": SETTINGS["python"], "files": [], "no-deps": False}
    return defaults | SETTINGS["groups"].get(group, {})


def lines(path: Path) -> list[str]:
    """Return the lines of a requirement file, without comments and blank lines."""
    stripped = (line.partition("#")[0].strip() for line in path.read_text().splitlines())
    return [line for line in stripped if line]


def requirements(group: str) -> Iterator[str]:
    """Yield the requirements of a group, of the groups that it includes, and of its files."""
    for entry in PYPROJECT["dependency-groups"][group]:
        if isinstance(entry, str):
            yield entry
        else:
            yield from requirements(entry["include-group"])
    for file in settings(group)["files"]:
        yield from lines(REPOSITORY / file)


def resolve(
    group: str, entries: Iterable[str], arguments: list[str], errors: IO[str] | None = None
) -> str:
    """Return pins for these requirements, with the group's settings and preferring its lock."""
    path, options = REPOSITORY / "requirements" / f"{group}.txt", settings(group)
    # A resolver must take quiesce from this checkout, and never from an index.
    wanted = [re.sub(r"^quiesce(?=\[|$)", "-e .", entry) for entry in entries]
    with tempfile.TemporaryDirectory() as folder:
        source, excluded, pins = (Path(folder, name) for name in ("in", "excluded", "pins.txt"))
        source.write_text("\n".join(wanted))
        excluded.write_text("\n".join(SETTINGS["exclude"]))
        pins.write_text(path.read_text() if path.exists() else "")
        command = [
            *(Path(sys.executable).with_name("uv"), "pip", "compile", source, "--quiet"),
            *("--universal", "--python-version", options["python"], "--excludes", excluded),
            *("--no-header", "--no-annotate", "--no-strip-extras", "--output-file", pins),
            *(["--no-deps"] if options["no-deps"] else []),
            *arguments,
        ]
        subprocess.run(command, cwd=REPOSITORY, stderr=errors, check=True)
        return pins.read_text()


def lock(group: str, arguments: list[str]) -> None:
    path = REPOSITORY / "requirements" / f"{group}.txt"
    text = f"# `make lock` writes this file from the group {group} of pyproject.toml.\n"
    try:
        text += resolve(group, requirements(group), arguments)
    except subprocess.CalledProcessError:
        sys.exit(f"Could not lock the group {group}. Its lock is unchanged.")
    # make rebuilds an environment whenever its lock is written.
    if not path.exists() or path.read_text() != text:
        path.write_text(text)
        print(f"wrote {path.relative_to(REPOSITORY)}")


if __name__ == "__main__":
    for name in LOCKED:
        lock(name, sys.argv[1:])
