from __future__ import annotations

import os
import pickle
import subprocess
import sys
from functools import partial

import pytest

from tests.fresh import REPOSITORY


@pytest.fixture(scope="package")
def simulator():
    """Yield a caller that runs functions in a process set up like `python -m tests.simulation`."""
    with subprocess.Popen(
        [sys.executable, "-m", "tests.simulation.worker"],
        cwd=REPOSITORY,
        env={**os.environ, "PYTHONHASHSEED": "0"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as worker:

        def call(function, *arguments, **options):
            pickle.dump(partial(function, *arguments, **options), worker.stdin)
            worker.stdin.flush()
            return pickle.load(worker.stdout)

        yield call
