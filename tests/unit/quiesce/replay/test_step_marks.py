"""Only the folder in which a run has noted its calls shows how far its sessions got."""

import subprocess
import sys
import time

import pytest

from quiesce.replay.step_marks import StepMarks
from quiesce.storage.journal.journal import Beginning, Entry, Record

FIRST = Beginning("ab", 0, 1000)
RERUN = Beginning("ab", 0, 2000)


def journal(calls, beginning=FIRST):
    entries = (Entry(n, "tool", "POST", "/act", "", revision=n) for n in range(1, calls + 1))
    return Record(beginning, tuple(entries))


def restored(root, saved, beginning=None):
    return StepMarks(root, "p0_g0", beginning or saved.beginning, saved, skips_steps=True)


@pytest.fixture
def marks(tmp_path):
    (tmp_path / "job").mkdir()
    marks = StepMarks(tmp_path / "job", "p0_g0", FIRST, None, skips_steps=False)
    marks.add(1)
    time.sleep(0.02)  # File times come from a coarse clock.
    return marks


def shell(line, folder):
    subprocess.run(line, shell=True, cwd=folder, check=True)


@pytest.mark.parametrize(
    ("back_up", "put_back"),
    [
        ("cp -a job backup", "rm -r job; mv backup job"),
        ("cp -a job backup", "rm -r job; cp -a backup job"),
        ("cp -a job backup", "cp -a backup/. job"),
        ("cp -r job backup", "cp -r backup/. job"),
        ("tar cf backup job", "rm -r job; tar xf backup"),
        ("tar cf backup job", "tar xf backup"),
    ],
)
def test_a_backup_is_no_evidence(tmp_path, marks, back_up, put_back):
    shell(back_up, tmp_path)
    marks.add(2)
    shell(put_back, tmp_path)
    assert restored(tmp_path / "job", journal(1)).forbids_new_step


def test_a_copy_does_not_own_the_sessions_of_its_original(tmp_path, marks):
    shell("cp -a job copy", tmp_path)
    copy = restored(tmp_path / "copy", journal(1))
    assert copy.forbids_new_step
    assert copy.is_copy


def test_the_original_of_a_copy_keeps_its_sessions_also_under_another_name(tmp_path, marks):
    shell("cp -a job backup; mv job renamed", tmp_path)
    restored(tmp_path / "renamed", journal(1)).add(2)
    assert not restored(tmp_path / "renamed", journal(2)).forbids_new_step


def test_a_disk_knows_nothing_of_the_sessions_that_a_rerun_has_opened_elsewhere(tmp_path, marks):
    returned = restored(tmp_path / "job", journal(1, RERUN))
    assert returned.forbids_new_step
    assert not returned.is_copy


def test_a_rerun_that_skips_its_steps_keeps_their_sessions(tmp_path, marks):
    assert not restored(tmp_path / "job", journal(1), RERUN).forbids_new_step
    assert not restored(tmp_path / "job", journal(1, RERUN)).forbids_new_step


def test_a_kill_during_an_fsync_leaves_a_step_with_a_key_repeatable(tmp_path, marks, monkeypatch):
    marks.add_key(2, "a" * 32, "b" * 16)
    time.sleep(0.02)
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr("os.fsync", sys.exit)
        marks.add(2)
    assert restored(tmp_path / "job", journal(1)).take_key(2, "b" * 16) == "a" * 32
