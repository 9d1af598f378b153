"""A tool call that runs at SIGTERM is not repeated after the restart, as under 0.2.0."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.released import HERE
from tests.released.jobs import LIMIT_S, running
from tests.released.model import Model

PROGRAM = "mailing_tool.py"


@pytest.mark.usefixtures("forked_interpreters")
def test_the_mail_is_sent_once(tmp_path: Path) -> None:
    shutil.copy(HERE / "user_code" / PROGRAM, tmp_path)
    with running(tmp_path, [PROGRAM], Model()) as job:
        job.wait_for((tmp_path / "outbox").exists)
        job.process.terminate()
        (tmp_path / "stopping").touch()
        assert job.process.wait(LIMIT_S) == 143, job.output()
    with running(tmp_path, [PROGRAM], Model()) as job:
        job.finish()
    assert float((tmp_path / "reward").read_text()) == 1
    assert (tmp_path / "outbox").read_text() == "mail\n"
