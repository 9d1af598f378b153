"""`python -m tests.released COMMIT [PATTERN...]` archives what a release writes, for later ones.

It writes the missing files of the release's folder, or those of them that match a pattern such as
'jobs/*'. Jobs and terminals run the commit's code from git, so they can be added at any time. The
rest needs a checkout with the commit's packages. Programs and demos come from earlier releases.

This needs the demo's environment, and orjson for a release up to 0.4.0. For the NeMo Gym demos, set
QUIESCE_GYM_PYTHON to an interpreter that has NeMo Gym. Terminals need root and
`make .venv-containers/ready`, and 'frameworks/*' needs the environment of `make test-agents`.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

from attrs import evolve

from quiesce.demo import local_ray
from tests.assembled.options import NEMO_GYM, Options
from tests.fresh import PACKAGES, REPOSITORY
from tests.nemo_gym.conftest import GYM_PYTHON
from tests.released import GONE, HERE, UNRELEASED, kept, pack, record_jobs, roots, unpack
from tests.released.demos import OPTIONS, RESTORED, Between
from tests.released.image import load_image
from tests.released.programs import Job, play
from tests.terminal.containers import private_engines

# A writer takes the path to write and an empty temporary folder.
Writer = Callable[[Path, Path], None]


def write_program(earlier: Path, target: Path, scratch: Path) -> None:
    unpack(earlier, program := scratch / "before")
    job = Job.load(program)
    job.take_upgrade_steps(program)
    if job.before:  # Otherwise it has saved nothing, and the earlier archive tests the same.
        play(job, program, scratch / "now")
        pack(scratch / "now", target)


def write_demo(earlier: Path, target: Path, scratch: Path) -> None:
    unpack(earlier, demo := scratch / "before")
    (folder := scratch / "now").mkdir()
    shutil.copy(demo / OPTIONS, folder)
    options = Options.read(demo / OPTIONS)
    if options.env.startswith(NEMO_GYM):
        options = evolve(options, gym_python=os.environ[GYM_PYTHON])
    Between(options, folder).first()
    copy = folder.with_name("copy")
    shutil.copytree(folder, copy, ignore=shutil.ignore_patterns(*GONE))
    with (life := Between(options, copy)).alive(1):
        (folder / RESTORED).write_text(json.dumps(life.restored()))
    pack(folder, target)


def write_job(source: Path, name: str, target: Path, scratch: Path) -> None:
    if name in record_jobs.MANUAL_JOBS:
        record_jobs.play_and_kill_documented(record_jobs.MANUAL_JOBS[name], scratch / "now", source)
    else:
        record_jobs.play_and_kill(record_jobs.JOBS[name], scratch / "now", source)
    record_jobs.archive_job(scratch / "now", source, target)


def write_container(source: Path, name: str, target: Path, scratch: Path) -> None:
    with private_engines():
        load_image()
        record_jobs.play_and_kill(record_jobs.TERMINALS[name], scratch / "now", source)
        record_jobs.archive_job(scratch / "now", source, target)


def writers(commit: str, source: Path) -> dict[str, Writer]:
    """Return the writer of each file that this checkout can write for the commit."""
    found: dict[str, Writer] = {}
    for name in record_jobs.JOBS:
        found[f"jobs/{name}.tar.xz"] = partial(write_job, source, name)
    for name, program in record_jobs.MANUAL_JOBS.items():
        kind = "frameworks" if program.needs_framework else "jobs"
        found[f"{kind}/{name}.tar.xz"] = partial(write_job, source, name)
    for name in record_jobs.TERMINALS:
        found[f"terminals/{name}.tar.xz"] = partial(write_container, source, name)
    if subprocess.call(["git", "diff", "--quiet", commit, "--", *PACKAGES], cwd=REPOSITORY):
        print(f"The packages differ from {commit}, so only jobs and terminals can be written.")
        return found
    for name in roots.JOBS:
        found[f"roots/{name}"] = partial(roots.write, name)
    for kind in ("programs", "agents", "demos"):
        write = write_demo if kind == "demos" else write_program
        found |= {f"{kind}/{path.name}": partial(write, path) for path in kept(f"{kind}/*")}
    return found


def main(commit: str, *patterns: str) -> None:
    with tempfile.TemporaryDirectory() as source, tempfile.TemporaryDirectory() as home:
        os.environ.update(local_ray.environment() | local_ray.private_home(Path(home)))
        record_jobs.check_out(commit, Path(source))
        known = writers(commit, Path(source))
        for pattern in patterns or ["*"]:
            if not (names := [name for name in known if fnmatch(name, pattern)]):
                sys.exit(f"No file matches {pattern}. Choose from {', '.join(known)}.")
            for name in names:
                if not (target := HERE / commit / name).exists():
                    print(f"Recording {name}.", flush=True)
                    target.parent.mkdir(parents=True, exist_ok=True)
                    with tempfile.TemporaryDirectory() as scratch:
                        known[name](target, Path(scratch))
    print(f"{HERE / commit}: add {commit!r} to RELEASES, and commit it")


def write_unreleased() -> None:
    shutil.rmtree(UNRELEASED, ignore_errors=True)
    with tempfile.TemporaryDirectory() as folder:
        roots.write(UNRELEASED.name, UNRELEASED, Path(folder))


if __name__ == "__main__":
    if sys.argv[1:]:
        main(*sys.argv[1:])
    else:
        write_unreleased()
