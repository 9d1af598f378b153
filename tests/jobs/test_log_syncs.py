"""A trainer gets a step only once a power cut would leave that in the log (F14.1)."""

import os
from pathlib import Path
from unittest import mock

from quiesce import Job
from quiesce.storage.parts import shared_log
from quiesce.util import portable
from tests.jobs.support import WRITING_AHEAD, options, tasks_of


async def test_the_log_is_synced_before_a_step_is_returned(tmp_path, model, monkeypatch):
    synced = []

    def note_sync(fd, _):
        synced.append(Path(portable.path_to(fd)).read_bytes())
        os.fsync(fd)

    monkeypatch.setattr(shared_log, "DAEMONS", mock.Mock())  # Nothing syncs in the background.
    monkeypatch.setattr(shared_log, "sync_file", note_sync)
    async with Job(tmp_path, **options(model.url, **WRITING_AHEAD)) as job:
        await job.play(1, tasks_of(1))
        assert synced[-1].count(b'["train",') == 4
