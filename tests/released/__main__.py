"""`python -m tests.released NAME` archives what the current code writes, for later releases.

The programs and demos come from the previous release. This needs the demo's environment. For the
NeMo Gym demos, set QUIESCE_GYM_PYTHON to an interpreter that has NeMo Gym.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from attrs import evolve

from quiesce.demo.options import NEMO_GYM, Options
from tests.nemo_gym.conftest import GYM_PYTHON
from tests.released import GONE, HERE, RELEASES, UNRELEASED, pack, unpack
from tests.released.demos import OPTIONS, RESTORED, between
from tests.released.programs import Job, play
from tests.released.roots import JOBS, write
from tests.released.surface import surface


@contextmanager
def unpacked(archive: Path) -> Iterator[tuple[Path, Path]]:
    """Yield a temporary folder with the archive's contents, and a second, empty one."""
    with tempfile.TemporaryDirectory() as temporary:
        before, now = Path(temporary, "before"), Path(temporary, "now")
        now.mkdir()
        unpack(archive, before)
        yield before, now


def main(name: str) -> None:
    release, before = HERE / name, HERE / RELEASES[-1]
    for kind in ("agents", "programs", "demos"):
        (release / kind).mkdir(parents=True)
    (release / "surface.json").write_text(json.dumps(surface(), indent=1) + "\n")
    for root in JOBS:
        with tempfile.TemporaryDirectory() as folder:
            write(root, release / "roots" / root, Path(folder))
    for archive in (*before.glob("programs/*"), *before.glob("agents/*")):
        with unpacked(archive) as (program, folder):
            play(Job.load(program), program, folder)
            pack(folder, release / archive.relative_to(before))
    for archive in before.glob("demos/*"):
        with unpacked(archive) as (demo, folder):
            shutil.copy(demo / OPTIONS, folder)
            options = Options(**json.loads((demo / OPTIONS).read_text()))
            if options.env.startswith(NEMO_GYM):
                options = evolve(options, gym_python=os.environ[GYM_PYTHON])
            between(folder, options).first()
            copy = folder.with_name("copy")
            shutil.copytree(folder, copy, ignore=shutil.ignore_patterns(*GONE))
            with (life := between(copy, options)).alive(1):
                (folder / RESTORED).write_text(json.dumps(life.restored()))
            pack(folder, release / "demos" / archive.name)
    print(f"{release}: add {name!r} to RELEASES, and commit it")


def write_unreleased() -> None:
    shutil.rmtree(UNRELEASED, ignore_errors=True)
    with tempfile.TemporaryDirectory() as folder:
        write(UNRELEASED.name, UNRELEASED, Path(folder))


if __name__ == "__main__":
    if sys.argv[1:]:
        main(sys.argv[1])
    else:
        write_unreleased()
