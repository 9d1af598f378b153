"""--only, --shuffle and --limit."""

import json

import pytest

from quiesce.run.selection import TaskSelection
from quiesce.run.task_files import TaskFile, TaskFileError


def file_of(folder, count, tail=""):
    lines = (json.dumps({"name": f"suite/task-{n}", "n": n}) + "\n" for n in range(count))
    (folder / "tasks.jsonl").write_text("".join(lines) + tail)
    return TaskFile(folder / "tasks.jsonl")


@pytest.mark.parametrize(
    ("selection", "indexes"),
    [
        (TaskSelection(limit=3), [0, 1, 2]),
        (TaskSelection(limit=99), list(range(12))),
        (TaskSelection(("7", "2-3", "3")), [2, 3, 7]),
        (TaskSelection(("10-",)), [10, 11]),
        (TaskSelection(("10-99", "0")), [0, 10, 11]),
        (TaskSelection(("task-1*",)), [1, 10, 11]),
        (TaskSelection(("suite/task-4", "task-5")), [4, 5]),
        (TaskSelection(("4-",), limit=2), [4, 5]),
    ],
)
def test_a_chosen_task_keeps_its_position_in_the_file(tmp_path, selection, indexes):
    chosen = selection.read(file_of(tmp_path, 12))
    assert list(chosen) == [task["n"] for task in chosen.values()] == indexes


def test_a_shuffle_depends_on_its_seed_and_a_higher_limit_extends_it(tmp_path):
    tasks = file_of(tmp_path, 50)
    order = list(TaskSelection(seed=0).read(tasks))
    assert sorted(order) == list(range(50))
    assert order[:5] == [44, 38, 6, 34, 14]  # It must not change between releases.
    assert list(TaskSelection(seed=0, limit=7).read(tasks)) == order[:7]
    assert list(TaskSelection(seed=1).read(tasks)) != order
    assert list(TaskSelection(("0-9",), 0).read(tasks)) == [index for index in order if index < 10]


@pytest.mark.parametrize("selection", [TaskSelection(limit=3), TaskSelection(("0-2",))])
def test_the_rest_of_the_file_is_not_read(tmp_path, selection):
    assert list(selection.read(file_of(tmp_path, 4, tail="{broken\n"))) == [0, 1, 2]


@pytest.mark.parametrize(
    ("item", "advice"),
    [("12", "indexes 0 to 11"), ("5-3", "lower index"), ("tsak-1", "'suite/task-11'")],
)
def test_an_item_that_matches_nothing_is_an_error(tmp_path, item, advice):
    with pytest.raises(TaskFileError, match=f"--only {item}.*{advice}"):
        TaskSelection(("0", item)).read(file_of(tmp_path, 12))


def test_harbor_tasks_are_chosen_by_name(tmp_path):
    for name in ("easy/hello", "hard/build", "hard/hello-again"):
        (tmp_path / name / "tests").mkdir(parents=True)
        (tmp_path / name / "tests/test.sh").write_text("#!/bin/sh\n")
        (tmp_path / name / "instruction.md").write_text("Do it.")
        (tmp_path / name / "task.toml").write_text('[environment]\ndocker_image = "debian:13"\n')
    assert list(TaskSelection(("hello*",)).read(TaskFile(tmp_path))) == [0, 2]
    assert list(TaskSelection(("hard/*",)).read(TaskFile(tmp_path))) == [1, 2]
