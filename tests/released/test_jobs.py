"""Jobs that were killed under an earlier release finish correctly, and repeat no saved turn."""

from __future__ import annotations

from pathlib import Path

import pytest
from attrs import evolve

from quiesce.rollouts import read
from tests.fresh import REPOSITORY
from tests.released import kept, named, record_jobs, unpack
from tests.released.jobs import Recording, delivered, finish_and_check, read_lines, running
from tests.released.model import Model
from tests.sandboxes import needs_bubblewrap

LOCAL = kept("jobs/local_log.*")
RESCORED = kept("jobs/rescored.*")
MARKS = {
    "command.tar.xz": needs_bubblewrap,
    "shell.tar.xz": needs_bubblewrap,
    "transfer_queue.tar.xz": [pytest.mark.slow, pytest.mark.xdist_group("ray")],
}
JOBS = [
    pytest.param(archive, marks=MARKS.get(archive.name, ()))
    for archive in kept("jobs/*")
    if archive not in LOCAL + RESCORED
]


@pytest.mark.sampled(10)
@pytest.mark.parametrize("archive", JOBS, ids=named)
def test_a_killed_job_continues(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    finish_and_check(tmp_path)


@pytest.mark.parametrize("name", ["play", "bucket"])
@pytest.mark.usefixtures("forked_interpreters")
def test_a_killed_job_of_this_checkout_continues_from_an_archive(name: str, tmp_path: Path) -> None:
    """Unreleased formats may still change, so their archives are not committed."""
    record_jobs.play_and_kill(record_jobs.JOBS[name], tmp_path / "killed", REPOSITORY)
    record_jobs.archive_job(tmp_path / "killed", REPOSITORY, tmp_path / "job.tar.xz")
    unpack(tmp_path / "job.tar.xz", tmp_path / "unpacked")
    finish_and_check(tmp_path / "unpacked")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("archive", LOCAL, ids=named)
def test_local_rollouts_repeat_no_logged_turn_or_step(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    steps = finish_and_check(tmp_path).count("The environment takes a step.")
    turns = sum(sum(task["turns"]) for task in read_lines(tmp_path / "tasks.jsonl"))
    assert steps == turns - len(Recording.read(tmp_path).saved)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("archive", kept("jobs/randomness.*"), ids=named)
@pytest.mark.usefixtures("forked_interpreters")
def test_rollouts_with_turns_of_two_releases_continue(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    recording = Recording.read(tmp_path)
    model = Model()
    model.max_turns = len(recording.held[0]) // 2
    with running(tmp_path, recording.command, model) as job:
        job.wait_until_held(model, len(recording.held))
        job.save()
    assert len(model.answered) == len(recording.held)
    evolve(recording, saved=[*recording.saved, *model.answered]).write(tmp_path)
    finish_and_check(tmp_path)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("archive", kept("jobs/transfer_queue.*"), ids=named)
@pytest.mark.usefixtures("forked_interpreters")
def test_a_job_on_transfer_queue_continues_without_it(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    evolve(Recording.read(tmp_path), command=["trainer.py", "play"]).write(tmp_path)
    finish_and_check(tmp_path)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("archive", RESCORED, ids=named)
@pytest.mark.usefixtures("forked_interpreters")
def test_a_rescored_run_continues_and_is_rescored_again(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    finish_and_check(tmp_path)
    before = delivered(tmp_path)
    backups = [read_lines(tmp_path / "job" / name) for name in ("results.1.jsonl", "results.jsonl")]
    command = [*Recording.read(tmp_path).command, "--rescore"]
    with running(tmp_path, command, model := Model(), DRAFT="1") as job:
        job.finish()
    assert not model.answered
    rewards = {name: one["reward"] for name, one in delivered(tmp_path).items()}
    misgraded = {task["name"] for task in read_lines(tmp_path / "tasks.jsonl") if task["misgraded"]}
    assert rewards == {
        name: -1 if name.partition("/")[0] in misgraded else one["reward"]
        for name, one in before.items()
    }
    assert [read_lines(tmp_path / "job" / f"results.{n}.jsonl") for n in (1, 2)] == backups


@pytest.mark.sampled(2)
@pytest.mark.parametrize("archive", kept("jobs/run.*"), ids=named)
@pytest.mark.usefixtures("forked_interpreters")
def test_a_kept_rollout_is_forked_with_the_stored_options(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    command = ["-m", "quiesce", "fork", "job", "p0_g1", "--turn", "1", "--model", "{model}"]
    with running(tmp_path, command, model := Model()) as job:
        job.finish()
    [parent] = read(tmp_path / "job", rollout_id="p0_g1")
    [fork] = [history for history in read(tmp_path / "job") if history.parent == "p0_g1"]
    assert fork.result == parent.result
    assert model.answered == [[*parent.result["texts"][:3], ""]]
