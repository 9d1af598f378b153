"""The page on preemption, with real signals and a real Ray."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from quiesce.demo import local_ray
from tests.docs.snippets import play
from tests.docs.walkthrough import ACTIVATED
from tests.fresh import REPOSITORY

PAGE = REPOSITORY / "docs" / "parts" / "preemption.md"


def test_the_page_runs_as_documented(tmp_path):
    play(PAGE, tmp_path, environment=ACTIVATED)


@pytest.mark.slow
@pytest.mark.xdist_group("ray")
def test_a_node_that_ray_drains_leaves_a_snapshot_behind(tmp_path):
    play(PAGE, tmp_path, skip=lambda _: True)
    # Ray's sockets need a short path.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as short:
        printed = subprocess.check_output(
            [sys.executable, Path(__file__).with_name("draining.py"), short],
            cwd=tmp_path,
            env=os.environ | local_ray.environment(),
            text=True,
        )
    assert "Saved(snapshot='snapshot_" in printed
