"""What `quiesce run` says about its task files, and a run whose tasks were misread."""

import json

import pyarrow as pa
import pyarrow.parquet as pq

from tests.jobs.model import wait_until
from tests.jobs.run_folder import Folder
from tests.jobs.support import finish, tasks_of


def write(folder, tasks, metadata):
    """Write Parquet with names as JSON text. Without `metadata`, it reads as it did in 0.3.0."""
    table = pa.Table.from_pylist([task | {"name": json.dumps(task["name"])} for task in tasks])
    fields = [f.with_metadata(metadata) if f.name == "name" else f for f in table.schema]
    pq.write_table(table.cast(pa.schema(fields)), folder.path / "tasks.jsonl")


def test_misread_tasks_start_over_and_their_results_are_reported(tmp_path, model):
    folder = Folder(tmp_path, model)
    write(folder, tasks := tasks_of("", 3), {})
    model.holds = lambda prompt, turn: "t1" in prompt and turn == 2
    with folder.start("--concurrency", 1) as process:
        results = folder.out / "results.jsonl"
        wait_until(lambda: model.held and results.read_text())
        process.terminate()
        _, out, _ = finish(process)
    assert out.split()[:7] == ["files", "'tasks.jsonl'", "count", "3", "tasks", "columns", "'name'"]
    model.release()

    write(folder, tasks, {"ARROW:extension:name": "arrow.json"})
    code, out, err = folder.run()
    assert (code, "MISREAD      1 rollout " in out) == (0, True), err
    assert "0 turns kept" in err

    results.write_text("".join(results.read_text().splitlines(keepends=True)[1:]))
    code, out, err = folder.run()
    assert (code, "MISREAD" in out) == (0, False), err
    folder.assert_complete(tasks)


def test_a_misread_task_starts_over_once_however_often_it_was_restored(tmp_path, model):
    folder = Folder(tmp_path, model)
    tasks = tasks_of("", 1)
    model.holds = lambda prompt, turn: turn == 2
    for metadata in ({}, {}, {}, {"ARROW:extension:name": "arrow.json"}):
        write(folder, tasks, metadata)
        with folder.start() as process:
            wait_until(lambda: model.held or process.poll() is not None)
            process.terminate()
            finish(process)
        wait_until(lambda: not model.held)
    model.release()
    model.calls.clear()
    code, _, err = folder.run()
    assert code == 0, err
    folder.assert_complete(tasks)
    assert [turn for _, turn in model.calls] == [2]
    assert folder.results()[0]["attempts"] == 2
    assert json.loads((folder.out / "summary.json").read_text())["costs"]["start_overs"] == 0
