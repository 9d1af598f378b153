"""The log of the tasks that have started."""

import contextlib
import json

from quiesce.batch.task_files import TaskFile
from quiesce.batch.task_log import TaskLog


def test_a_task_is_read_back_from_the_log_unchanged(tmp_path):
    task = {"text": "é\u2028\0\n\U0001f600", "numbers": [10**30, 1.0, 0.1, -0.0, 1e300]}
    (tmp_path / "tasks.jsonl").write_text(json.dumps(task) + "\n")
    for started in (0, 1):
        with contextlib.closing(TaskLog(TaskFile(tmp_path / "tasks.jsonl"), tmp_path)) as log:
            log.open(finished=(), at_least=started)
            assert json.dumps(log.task(log.draw())) == json.dumps(task)
