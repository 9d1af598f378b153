"""The log of the tasks that have started."""

import contextlib
import json

import pytest

from quiesce.jobs.errors import JobError
from quiesce.run.selection import TaskSelection
from quiesce.run.task_files import TaskFile
from quiesce.run.task_log import TaskLog, accept_changes
from quiesce.storage.journal.values import decode_task


def write(folder, tasks):
    (folder / "tasks.jsonl").write_text("".join(json.dumps(task) + "\n" for task in tasks))


def draw_all(folder, only=(), finished=(), begun=()):
    """Open the log as a new start does, and return each task with its place in the log."""
    tasks = TaskFile(folder / "tasks.jsonl")
    with contextlib.ExitStack() as stack:
        log = stack.enter_context(contextlib.closing(TaskLog(tasks, folder)))
        chosen = stack.enter_context(contextlib.closing(TaskSelection(only).choose(tasks)))
        log.open(finished, begun, chosen if only else None)
        return {index: (log.task(index), log.position(index)) for index in iter(log.draw, None)}


@pytest.mark.parametrize("index", [0, 1])
def test_a_task_is_read_back_from_the_log_unchanged(tmp_path, index):
    task = {"text": "é\u2028\0\n\r\U0001f600", "numbers": [10**30, 1.0, 0.1, -0.0, 1e300]}
    write(tmp_path, [task, task])
    for _ in range(2):
        assert json.dumps(draw_all(tmp_path, (str(index),))[index][0]) == json.dumps(task)


def test_each_start_draws_what_it_has_chosen_and_what_was_begun(tmp_path):
    write(tmp_path, [{"n": n} for n in range(7)])
    assert draw_all(tmp_path, ("2", "4-5")) == {
        2: ({"n": 2}, 0),
        4: ({"n": 4}, 1),
        5: ({"n": 5}, 2),
    }
    assert list(draw_all(tmp_path, ("0", "2"), finished={2}, begun={5})) == [5, 0]
    for _ in range(2):
        drawn = draw_all(tmp_path, finished={0, 2})
        assert drawn == {
            n: ({"n": n}, place) for n, place in {4: 1, 5: 2, 1: 4, 3: 5, 6: 6}.items()
        }


def test_tasks_that_a_power_loss_has_cut_from_the_log_are_logged_again(tmp_path):
    write(tmp_path, [{"n": n} for n in range(5)])
    assert list(draw_all(tmp_path, ("0-1",), finished={1}, begun={3})) == [3, 0]


def test_only_a_change_to_a_task_that_has_started_is_refused(tmp_path):
    write(tmp_path, [{"n": 0}, {"n": 1}, {"n": 2}])
    draw_all(tmp_path, ("2",))
    write(tmp_path, [{"n": 0}, {"n": "new"}, {"n": 2}])
    assert list(draw_all(tmp_path, ("0",))) == [0]
    for tasks, problem in [([{"n": 0}, {}, {}], "task 2 has changed"), ([{"n": 0}], "only 1 task")]:
        write(tmp_path, tasks)
        with pytest.raises(JobError, match=problem):
            draw_all(tmp_path, ("0",))


def test_a_task_that_an_earlier_release_has_started_continues_as_it_was_read(tmp_path):
    write(tmp_path, [{"limit": float("inf")}] * 2)
    (tmp_path / "started.jsonl").write_text('{"limit":"Infinity"}\n')
    for _ in range(2):
        tasks = [decode_task(task) for task, _ in draw_all(tmp_path).values()]
        assert tasks == [{"limit": "Infinity"}, {"limit": float("inf")}]


@pytest.mark.parametrize("bit", [0, 2, 5, 7])
def test_a_flipped_bit_is_not_taken_for_a_changed_task(tmp_path, bit):
    write(tmp_path, [{"n": 4}, {"n": 5}])
    drawn = draw_all(tmp_path)
    intact = (path := tmp_path / "started.jsonl").read_bytes()
    for at, byte in enumerate(intact):
        path.write_bytes(intact[:at] + bytes([byte ^ 1 << bit]) + intact[at + 1 :])
        assert draw_all(tmp_path, begun={1, 0}) == drawn
        assert path.read_bytes() == intact


def test_a_log_without_checksums_is_continued_and_rescored(tmp_path):
    write(tmp_path, tasks := [{"n": n} for n in range(4)])
    (tmp_path / "started.jsonl").write_text('[1,{"n":1}]\n{"n":0}\n{"n":2}\n')
    assert list(draw_all(tmp_path)) == [1, 0, 2, 3]
    tasks[2] = {"n": 9}
    write(tmp_path, tasks)
    with pytest.raises(JobError, match="task 2 has changed"):
        draw_all(tmp_path)
    accept_changes(tmp_path, {2: b'{"n":9}\n'})
    assert draw_all(tmp_path)[2] == ({"n": 9}, 2)
