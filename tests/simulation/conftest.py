from __future__ import annotations

import multiprocessing

import pytest

from tests.simulation.runner import warm_up


@pytest.fixture(scope="package")
def simulator():
    """Call a function in a process that is set up as `python -m tests.simulation` is."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONHASHSEED", "0")
        pool = multiprocessing.get_context("spawn").Pool(1, warm_up)
    with pool:
        yield lambda function, *arguments, **options: pool.apply(function, arguments, options)
