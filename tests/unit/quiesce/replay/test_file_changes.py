"""A restore repeats a call's changes to a workspace, and never changes what that links to."""

import os
import shutil
import subprocess

import pytest

from quiesce.replay.file_changes import Change, FileHistory, listing_before
from quiesce.storage.journal import binary_deltas

HARD_LINKS = "cp -al ../template/. ."
SYMBOLIC_LINKS = "ln -s ../template/* ."


@pytest.fixture
def template(tmp_path):
    (folder := tmp_path / "template").mkdir()
    shell("echo head > list; mkdir below; echo head > below/list", folder)
    return folder


def shell(line, folder):
    subprocess.run(line, shell=True, cwd=folder, check=True)


def contents(folder):
    files = [path for path in folder.rglob("*") if path.is_file()]
    return {
        path: (path.read_text(), path.stat().st_mode, path.stat().st_mtime_ns) for path in files
    }


def recorded(workspace, setup, call):
    """Return the changes of a call and the files after it, and leave the workspace empty."""
    workspace.mkdir()
    shell(setup, workspace)
    before = listing_before([str(workspace)])
    shell(call, workspace)
    changes = FileHistory().changes(before, [str(workspace)], str(workspace), [])
    after = contents(workspace)
    shutil.rmtree(workspace)
    workspace.mkdir()
    return changes, after


@pytest.mark.parametrize("setup", [HARD_LINKS, SYMBOLIC_LINKS])
@pytest.mark.parametrize(
    "call",
    [
        "sed -i '$a more' list",
        "cp -p list new; mv new list; chmod 700 list",
        "cp -p list new; mv new list; touch -d 2001-01-01 list",
        "rm list; mkdir list; chmod 700 list",
        "rm -r below; mkdir below; echo other > below/list",
        "rm -r below; ln -s ../template/below below",
        "rm -r below list",
    ],
)
def test_a_template_stays_as_it_was(tmp_path, template, setup, call):
    before = contents(template)
    changes, after = recorded(workspace := tmp_path / "work", setup, call)
    shell(setup, workspace)
    FileHistory().apply(changes)
    assert contents(template) == before
    assert contents(workspace) == after


@pytest.mark.parametrize("call", ["echo more >> below/list", "rm below/list"])
def test_a_folder_that_has_become_a_link_is_not_entered(tmp_path, template, call):
    before = contents(template)
    changes, _ = recorded(workspace := tmp_path / "work", "cp -a ../template/. .; sleep 0.1", call)
    shell(SYMBOLIC_LINKS, workspace)
    with pytest.raises(OSError, match="symbolic link"):
        FileHistory().apply([change for change in changes if change.path.endswith("below/list")])
    assert contents(template) == before


@pytest.mark.parametrize(
    ("call", "stays_linked"), [("echo more >> a", True), ("sed -i '$a more' a", False)]
)
def test_two_names_are_one_file_unless_the_call_has_parted_them(tmp_path, call, stays_linked):
    setup = "echo head > a; touch -d 2001-01-01 a; ln a b"
    changes, after = recorded(workspace := tmp_path / "work", setup, call)
    shell(setup, workspace)
    FileHistory().apply(changes)
    assert contents(workspace) == after
    assert os.path.samefile(workspace / "a", workspace / "b") == stays_linked


def test_a_file_that_the_agent_has_open_shows_the_restored_content(tmp_path):
    changes, _ = recorded(workspace := tmp_path / "work", "touch log", "echo line >> log")
    with (workspace / "log").open("w+") as file:
        FileHistory().apply(changes)
        assert file.read() == "line\n"


def test_a_file_may_be_a_delta_to_one_that_was_removed(tmp_path):
    path = tmp_path / "list"
    old = bytes(range(256))
    history = FileHistory()
    history.apply([Change(str(path), 0o100644, 0, binary_deltas.encode(old, b""))])
    history.apply([Change(str(path))])
    history.apply([Change(str(path), 0o100644, 0, binary_deltas.encode(old + b"more", old))])
    assert path.read_bytes() == old + b"more"
