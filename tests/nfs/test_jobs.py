"""On NFS, a job loses nothing to a kill, or to a full disk that is reported after the write."""

import contextlib
import errno
import math
import os
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from quiesce.util import portable
from tests.fresh import REPOSITORY
from tests.released.jobs import Recording, check_results, finish_and_check, running
from tests.released.model import Model
from tests.released.record_jobs import JOBS, play_and_kill, tasks_with, write_user_files

pytestmark = pytest.mark.timeout(600)

# The short rollouts end with their first turn on the full disk.
TURNS_WITH_ROOM = 2
TASKS = tasks_with(*[[3, 3], [3, 6], [5, 6]] * 3)
FULL_S = 20  # The results must be the same for any length.


@contextlib.contextmanager
def full_export():
    """Take all space on the server, as another user would, and also any that becomes free."""
    is_over = threading.Event()

    def fill():
        try:
            while True:
                filler.write(bytes(2**20))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise

    def keep_full():
        while not is_over.wait(0.02):
            fill()

    export = os.environ["GUEST_NFS_EXPORT"]
    with tempfile.TemporaryFile(dir=export, buffering=0) as filler, ThreadPoolExecutor() as pool:
        fill()
        filling = pool.submit(keep_full)
        try:
            yield
        finally:
            is_over.set()
            filling.result()


def test_the_mount_accepts_a_write_for_which_the_server_has_no_room(nfs_path):
    with (nfs_path / "file").open("wb", buffering=0) as file, full_export():
        assert not portable.is_on_local_disk(file.fileno())  # So each turn waits for its fsync.
        assert file.write(b"lost") == 4
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            os.fsync(file.fileno())


@pytest.mark.parametrize("kind", ["stream", "run"])
def test_a_full_export_costs_no_task_turn_or_conversation(kind, nfs_path, tmp_path):
    folder = tmp_path / "user"  # The trainer's own files stay on a disk that has room.
    write_user_files(folder, TASKS)
    (folder / "job").symlink_to(nfs_path)
    command = JOBS[kind].command.split()
    model = Model()
    model.max_turns = TURNS_WITH_ROOM
    with running(folder, command, model) as job:
        job.wait_until_held(model, 6)
        with full_export():
            calls = len(model.answered)
            model.max_turns = math.inf
            job.wait_for(lambda: len(model.answered) >= calls + 6)
            time.sleep(FULL_S)
        print(job.finish())
    turns = Counter((call[0], len(call) // 2) for call in model.answered)
    assert [turn for turn, count in turns.items() if count > 1] == []
    check_results(folder, Recording(command=command), model, has_step_log=kind == "stream")


@pytest.mark.parametrize("kind", ["stream", "run"])
def test_a_killed_job_continues(kind, nfs_path):
    play_and_kill(JOBS[kind], nfs_path / "user", REPOSITORY)
    finish_and_check(nfs_path / "user")
