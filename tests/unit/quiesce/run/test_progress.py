"""The pass that counts the tasks in the background, and the pace that a run shows."""

import asyncio

from quiesce.run.progress import Pace
from quiesce.run.run import TaskScan
from quiesce.run.task_files import TaskFile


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


def test_a_stall_looks_different_from_slow_work():
    pace = Pace(turns=1000, now_s=0)
    for second in range(1, 101):
        pace.record(1000 + second // 5, second)
    assert pace.describe() == "0.20 turns/s"
    for second in range(101, 176):
        pace.record(1020, second)
    assert pace.describe() == "no reply for 01:15"
