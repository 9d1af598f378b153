"""The host's files that a sandbox sees only on request, even inside a folder that is mounted.

A worker serves one job, so it has one list of them, which holds for every sandbox that it starts.
"""

from __future__ import annotations

import tempfile
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

# They mark a venv, a conda prefix, or an installation of Python, Node or Homebrew.
_MARKERS = ("pyvenv.cfg", "conda-meta", "lib/python3*/os.py", "lib/node_modules", "Cellar")
_PARTS = ("pyvenv.cfg", "bin", "etc", "include", "lib", "lib64", "libexec", "share", "ssl")

_of_job = set[Path]()


def keep_private(paths: Iterable[Path]) -> None:
    """Hide these files and folders from the sandboxes that this process starts."""
    _of_job.update(path.resolve() for path in paths)


def is_environment(folder: Path) -> bool:
    """Return whether a folder is made to hold installed programs, unlike a project with a `bin`."""
    return folder.name == "node_modules" or any(any(folder.glob(name)) for name in _MARKERS)


def mountable(paths: Iterable[Path]) -> list[Path]:
    """Return the paths, but only the usual parts of an environment that is the working folder."""
    found = []
    for path in paths:
        if path.resolve() == Path.cwd() and is_environment(path):
            found += [path / name for name in _PARTS if (path / name).exists()]
        else:
            found.append(path)
    return found


def private_files(read_only: Collection[Path]) -> set[Path]:
    """Return the tasks, the job's folder and `.env`, except those that `read_only` names."""
    dotenv = Path(".env").resolve()
    found = _of_job | {dotenv} if dotenv.is_file() else _of_job
    return found - {path.resolve() for path in read_only}


def private_paths(read_only: Collection[Path]) -> set[Path]:
    """Return the `private_files`, and the working folder unless `read_only` asks for it."""
    folder = Path.cwd()
    around = [path for path in read_only if folder.is_relative_to(path.resolve())]
    is_requested = not all(map(is_environment, around))
    is_installed = folder.name in _PARTS and is_environment(folder.parent)
    return private_files(read_only) | (set() if is_requested or is_installed else {folder})


def covers(mounts: Mapping[str, Path], private: Collection[Path], scratch: Path) -> dict[str, Path]:
    """Create the empty files and folders to mount over the private paths that `mounts` would show.

    Args:
        mounts: The host's path for each place in the sandbox. The result has the same form.
        scratch: The folder in which to create them.
    """
    found = {}
    for place, source in mounts.items():
        real = source.resolve()
        inside = {path for path in private if real in path.parents and path.exists()}
        for path in inside:
            if inside.isdisjoint(path.parents):
                covered = Path(place, path.relative_to(real))
                cover = Path(tempfile.mkdtemp(prefix="cover", dir=scratch), path.name)
                _create_empty(cover, like=path)
                # A cover is read-only, so it needs the mount points of what stays visible in it.
                for other, shown in mounts.items():
                    if covered in Path(other).parents:
                        _create_empty(cover / Path(other).relative_to(covered), like=shown)
                found[str(covered)] = cover
    return found


def read_only_mounts(read_only: Collection[Path], scratch: Path) -> dict[str, Path]:
    """Return the host's path for each place at which a container sees one, parents first."""
    mounts = {str(path): path for path in mountable(read_only)}
    return dict(sorted((mounts | covers(mounts, private_paths(read_only), scratch)).items()))


def _create_empty(path: Path, like: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    if like.is_dir():
        path.mkdir(exist_ok=True)
    else:
        path.touch()
