"""The pass that counts the tasks in the background."""

import asyncio

from quiesce.batch.run import TaskScan
from quiesce.batch.task_files import TaskFile


def test_a_paused_scan_counts_the_tasks_only_after_it_is_resumed(tmp_path):
    (tmp_path / "tasks.jsonl").write_text('{"seed": 1}\n' * 3)
    scan = TaskScan(TaskFile(tmp_path / "tasks.jsonl"), tmp_path)

    async def count():
        scan.pause()
        scanning = asyncio.create_task(scan.run())
        await asyncio.wait([scanning], timeout=0.1)
        assert scan.total is None
        scan.resume()
        await scanning

    asyncio.run(count())
    assert scan.total == 3
