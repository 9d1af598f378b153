"""Temporary names repeat within a history, and never collide."""

import asyncio
import os
import subprocess
import tempfile
from collections import deque
from pathlib import Path

import pytest

from quiesce.replay import temporary_files
from quiesce.replay.steps import step
from quiesce.replay.temporary_files import TemporaryFiles, note_shared
from tests.gym_world import GymHarness, fence
from tests.unit.quiesce.replay.support import ASK, restored, saved_at_the_model


@pytest.mark.parametrize("write", [Path.write_text, step(Path.write_text)], ids=["loop", "step"])
async def test_a_restored_rollout_has_the_same_paths_and_files(tmp_path, monkeypatch, write):
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))

    async def loop(task, http):
        with await asyncio.to_thread(tempfile.TemporaryDirectory) as folder:
            write(Path(folder, "notes"), "text")
            await http.post("http://policy/v1/chat/completions", json=ASK | {"user": folder})
            return [folder, os.listdir(folder)]

    world = GymHarness(tmp_path, loop)
    running, snapshot, saved = await saved_at_the_model(world)
    await world.release(fence(1))
    live = (await running).json()["result"]
    assert (await restored(tmp_path, loop, snapshot, saved)).result == live
    assert (await GymHarness(tmp_path, loop).run()).result != live
    assert not os.listdir(tmp_path / "tmp")


@pytest.fixture
def first(tmp_path):
    """Return a run's temporary files, and a file among them."""
    temporary_files._folders_in_use.cache_clear()
    files = TemporaryFiles("seed")
    notes = Path(files.folder(str(tmp_path)), "notes")
    notes.touch()
    yield files, notes
    files.close(has_result=True)


def kill(files):
    """Release the lock and nothing else, as the death of a process does."""
    files._folder.unlock()
    files._folder = None


def test_the_folder_of_a_killed_run_is_moved_aside(tmp_path, first):
    files, notes = first
    kill(files)
    second = TemporaryFiles("seed")
    assert second.folder(str(tmp_path)) == str(notes.parent)
    assert not notes.exists()
    assert len(list(tmp_path.glob("*/notes"))) == 1
    second.close(has_result=True)


@pytest.mark.parametrize("state", ["live", "finished", "cancelled", "shared"])
def test_a_folder_that_may_be_needed_stays(tmp_path, first, state):
    files, notes = first
    if state == "shared":
        note_shared(str(notes))
        kill(files)
    elif state != "live":
        files.close(has_result=state == "finished")
    assert TemporaryFiles("seed").folder(str(tmp_path)) is None
    assert notes.exists()


def test_a_path_is_not_reused_while_an_orphan_may_write_there(tmp_path, first):
    files, notes = first
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=notes.parent):
        kill(files)
        assert TemporaryFiles("seed").folder(str(tmp_path)) is None


def test_a_job_deletes_the_folders_that_nobody_needs(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(temporary_files, "MAX_RETAINED", 0)
    monkeypatch.setattr(temporary_files, "_RETAINED", deque())
    monkeypatch.setattr(temporary_files, "_job_suffix", "")
    with temporary_files.cleaning_up(tmp_path / "job"):
        for state in ("killed", "cancelled", "finished", "killed after its result", "shared"):
            files = TemporaryFiles(state)
            (notes := Path(files.folder(str(tmp_path)), state)).touch()
            if state == "killed after its result":
                files.note_result()
            if state.startswith("killed"):
                kill(files)
            else:
                files.close(has_result=state == "finished")
            if state == "shared":
                note_shared(str(notes))
    left = {path.name for path in tmp_path.glob("*/*")}
    assert left == {"finished", "killed after its result", "shared"}
    assert len(os.listdir(tmp_path)) == 3


@pytest.mark.parametrize("is_chosen", [False, True])
def test_a_job_has_the_same_paths_with_another_temporary_folder(tmp_path, monkeypatch, is_chosen):
    (root := tmp_path / "job").mkdir()
    if is_chosen:
        (root / temporary_files.PLACE_FILE).write_text(f"{tmp_path / 'chosen'}\n")
    paths = []
    for name in ("first", "second"):
        (allocation := tmp_path / name).mkdir()
        monkeypatch.setattr(tempfile, "tempdir", str(allocation))
        temporary_files.choose_place(root)
        with temporary_files.in_place_of(root):
            files = TemporaryFiles("seed")
            paths.append(Path(files.folder(tempfile.gettempdir())))
            files.close(has_result=True)
        allocation.rmdir()
    assert paths[0] == paths[1]
    assert paths[0].is_relative_to(tmp_path / ("chosen" if is_chosen else "first"))
    assert list(tmp_path.rglob("*")) == [root, root / temporary_files.PLACE_FILE]
