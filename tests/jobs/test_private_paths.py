"""A sandbox sees no answers, results or keys of the project that runs it."""

import json
import sys

import pytest

from quiesce.sandboxes.backends import bubblewrap, private
from tests.jobs.run_folder import PROGRAM, Folder
from tests.jobs.support import finish, python
from tests.sandboxes import needs_bubblewrap

pytestmark = needs_bubblewrap

PATHS = {"tasks.jsonl", ".env", "out/root.json", "notes", "lib/module"}
TRAINER = """
import json, sys, quiesce

agent = quiesce.CommandAgent(sys.argv[1], image="repo", check="true")
with quiesce.BlockingJob("out", agent=agent, model=sys.argv[2]) as job:
    print(json.dumps(job.evaluate([{}])[0][0].result))
"""


def project_in(path, prefix, model, seen_at=None):
    """Create a project, and a program in `prefix` that prints which of `PATHS` it can read."""
    for folder in (path / "repo", path / "lib", prefix / "bin"):
        folder.mkdir(parents=True)
    for name in (".env", "notes", "lib/module"):
        (path / name).write_text("NOTE=1\n")
    (path / "repo" / "agent.py").write_text(PROGRAM)
    (program := prefix / "bin" / "agent").write_text(
        f"#!/bin/sh\n{sys.executable} $(find -name agent.py) go > /dev/null\n"
        f"for name in {' '.join(PATHS)}; do test -s {seen_at or path}/$name && echo $name; done; :"
    )
    program.chmod(0o755)
    folder = Folder(path, model)
    folder.write([{"answer": 42}])
    return folder, str(program)


def seen_by(folder, program, *options, image="repo"):
    code, _, err = folder.run(
        *options, agent=("--command", program, "--image", image, "--check", "true")
    )
    assert code == 0, err
    return set(json.loads(folder.results()[0]["result"])["output"].split())


@pytest.mark.parametrize("kind", ["project", "is_venv", "in_conda"])
def test_a_program_sees_nothing_of_its_project(tmp_path, model, kind):
    prefix = tmp_path / "prefix"
    path = prefix / "project" if kind == "in_conda" else prefix
    folder, program = project_in(path, prefix, model)
    if kind != "project":
        (prefix / {"is_venv": "pyvenv.cfg", "in_conda": "conda-meta"}[kind]).touch()
    assert seen_by(folder, program) == ({"lib/module"} if kind == "is_venv" else set())


def test_a_jobs_program_sees_nothing_of_a_project_in_its_environment(tmp_path, model):
    folder, program = project_in(tmp_path / "env" / "project", tmp_path / "env", model)
    (tmp_path / "env" / "pyvenv.cfg").touch()
    with python("-c", TRAINER, program, model.url, cwd=folder.path) as process:
        code, out, err = finish(process)
    assert (code, json.loads(out)["output"]) == (0, ""), err


def test_a_folder_that_is_asked_for_shows_only_the_private_files_that_are_named(tmp_path, model):
    folder, program = project_in(tmp_path / "project", tmp_path / "tool", model)
    seen = seen_by(folder, program, "--read-only", ".", "--read-only", ".env")
    assert seen == {".env", "notes", "lib/module"}


def test_an_image_that_is_the_project_lacks_its_private_files(tmp_path, model):
    folder, program = project_in(tmp_path / "project", tmp_path / "tool", model, seen_at=".")
    assert seen_by(folder, program, image=".") == {"notes", "lib/module"}


def test_a_working_folder_among_the_systems_is_covered_except_for_its_venv(tmp_path, monkeypatch):
    (venv := tmp_path / "usr" / "app" / "venv").mkdir(parents=True)
    (scratch := tmp_path / "scratch").mkdir()
    monkeypatch.chdir(venv.parent)
    monkeypatch.setattr(bubblewrap, "SYSTEM", (*bubblewrap.SYSTEM, str(tmp_path / "usr")))
    command, _ = bubblewrap.prepare("bwrap", scratch, {}, [venv], None)
    cover = command[command.index(str(venv.parent)) - 1]
    assert [path.name for path in scratch.glob("cover*/app/*")] == ["venv"]
    assert cover.startswith(str(scratch))
    assert str(venv) in command


def test_a_container_gets_an_empty_file_over_a_private_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".env").write_text("NOTE=1\n")
    mounts = private.read_only_mounts([tmp_path], tmp_path)
    assert list(mounts) == [str(tmp_path), str(tmp_path / ".env")]
    assert mounts[str(tmp_path / ".env")].read_text() == ""
