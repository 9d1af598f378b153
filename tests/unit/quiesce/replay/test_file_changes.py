"""A restore brings a workspace back whole, and never changes what that links to."""

import os
import shutil
import subprocess

import msgspec
import pytest

from quiesce.participants.local.sharing import Untrusted
from quiesce.replay import file_changes
from quiesce.replay.file_changes import FileHistory, changed_since, listing, stamps_before
from quiesce.storage.journal import binary_deltas

HARD_LINKS = "cp -al ../template/. ."
SYMBOLIC_LINKS = "ln -s ../template/* ."


@pytest.fixture
def template(tmp_path):
    (folder := tmp_path / "template").mkdir()
    shell("echo head > list; mkdir below; echo head > below/list", folder)
    shell("touch -d 2001-01-01 list below/list", folder)
    return folder


def shell(line, folder):
    subprocess.run(line, shell=True, cwd=folder, check=True)


def contents(folder):
    """Return all that a command can see of each path, with the first name of its file."""
    found, first_names = {}, {}
    for path in sorted(folder.rglob("*")):
        status = path.lstat()
        text = path.read_text() if path.is_file() else path.is_symlink() and path.readlink()
        first_name = first_names.setdefault(status.st_ino, path)
        found[path] = text, status.st_mode, status.st_mtime_ns, first_name
    return found


def saved_call(history, workspace, call, keys=()):
    before = stamps_before([str(workspace)])
    shell(call, workspace)
    now, folder = listing([str(workspace)]), str(workspace.parent)
    saved = history.changes(now, changed_since(before, now, folder), folder, b"work", keys)
    return msgspec.msgpack.decode(msgspec.msgpack.encode(saved))


def recorded(workspace, setup, *calls):
    """Return what the calls have saved and the files after them, and leave the workspace empty."""
    workspace.mkdir()
    shell(setup, workspace)
    history = FileHistory()
    saved = [saved_call(history, workspace, call) for call in calls]
    after = contents(workspace)
    shell("find . -type d -exec chmod u+w {} +", workspace)
    shutil.rmtree(workspace)
    workspace.mkdir()
    return saved, after


def restore(saved):
    history = FileHistory()
    for changes, tops in saved:
        history.apply(changes, tops)
    return history


@pytest.fixture
def settled(monkeypatch):
    """Count the files of a set-up as older than the first call, however soon that begins."""
    monkeypatch.setattr(file_changes.files, "is_fresh", lambda *_: False)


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
    saved, after = recorded(workspace := tmp_path / "work", setup, call)
    shell(setup, workspace)
    restore(saved)
    assert contents(template) == before
    assert contents(workspace) == after


def test_a_folder_that_has_become_a_link_is_not_entered(tmp_path, template):
    before = contents(template)
    saved, after = recorded(
        workspace := tmp_path / "work", "cp -r ../template/. .", "echo more >> below/list"
    )
    shell(SYMBOLIC_LINKS, workspace)
    restore(saved)
    assert (contents(template), contents(workspace)) == (before, after)


@pytest.mark.parametrize(
    "calls",
    [
        ["ln a b", "echo more >> a"],
        ["ln a b", "sed -i '$a more' a"],
        ["ln a b; ln a c", "rm a", "echo more >> c"],
        ["mkdir -p in/deep; mv a in/deep", "mv in out; ln -s out/deep/a a"],
        ["mkdir in; touch in/a; chmod 500 in/a in", "chmod 700 in; touch in/b; chmod 500 in"],
        ["rm a; mkdir a; touch a/b", "rm -r a; ln -s missing a", "true"],
        ["true"],
    ],
)
def test_the_tree_is_as_saved_whatever_the_replay_has_made(tmp_path, calls):
    setup = "echo $$ > a; touch start; mkdir folder-$$"
    saved, after = recorded(workspace := tmp_path / "work", setup, *calls)
    shell(setup, workspace)
    history = restore(saved)
    assert contents(workspace) == after
    saved.append(saved_call(history, workspace, "echo last > start"))
    after = contents(workspace)
    shell("chmod -R u+w .; rm -r *", workspace)
    restore(saved)
    assert contents(workspace) == after


@pytest.mark.usefixtures("settled")
def test_a_templates_files_are_not_stored_and_must_be_made_again(tmp_path, template):
    saved, after = recorded(workspace := tmp_path / "work", "cp -a ../template/. .", "touch new")
    assert b"head" not in msgspec.msgpack.encode(saved)
    with pytest.raises(OSError, match="has not made this file again"):
        restore(saved)
    shell("cp -a ../template/. .", workspace)
    restore(saved)
    assert contents(workspace) == after


@pytest.mark.usefixtures("settled")
def test_only_what_a_call_changes_must_fit_and_be_free_of_keys(tmp_path, monkeypatch):
    monkeypatch.setattr(file_changes, "MAX_BYTES", 100)
    (workspace := tmp_path / "work").mkdir()
    shell("seq 100 > large; echo secret > key; mkfifo pipe", workspace)
    saved = saved_call(FileHistory(), workspace, "touch new", [b"secret"])
    assert b"secret" not in msgspec.msgpack.encode(saved)
    for call in ("seq 100 >> large", "cp key copy", "mkfifo other"):
        with pytest.raises(Untrusted):
            saved_call(FileHistory(), workspace, call, [b"secret"])


def test_a_file_that_the_agent_has_open_shows_the_restored_content(tmp_path):
    saved, _ = recorded(workspace := tmp_path / "work", "touch log", "echo line >> log")
    with (workspace / "log").open("w+") as file:
        restore(saved)
        assert file.read() == "line\n"


def test_the_changes_of_an_earlier_release_are_laid_over_the_replays_files(tmp_path):
    (workspace := tmp_path / "work").mkdir()
    shell("touch other", workspace)
    path, link = workspace / "list", workspace / "link"
    old = bytes(range(256))
    changes = [
        [str(path), 0o100644, 0, binary_deltas.encode(old, b"")],
        [str(path), 0, 0, b""],
        [str(link), 0o120777, 0, binary_deltas.encode(b"list", b"")],
        [str(path), 0o100600, 7, binary_deltas.encode(old + b"more", old)],
    ]
    history = restore(([change], ()) for change in changes)
    assert (link.read_bytes(), link.stat().st_mode, link.stat().st_mtime_ns) == (
        old + b"more",
        0o100600,
        7,
    )
    later = saved_call(history, workspace, "rm link")
    restore([*(([change], ()) for change in changes), later])
    assert sorted(os.listdir(workspace)) == ["list", "other"]
