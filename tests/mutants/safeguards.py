"""The safeguards of Gym's servers, of the store and of the engine: one list, each with its test.

`make mutants` removes them one at a time (`python -m tests.mutants`). tests/model/test_mutants.py
does the same to what is declared in tables.
"""

from __future__ import annotations

from tests.mutants import (
    buckets,
    callers,
    costs,
    dialects,
    edges,
    going_back,
    gym,
    leaving,
    nemo,
    pumping,
    reading,
    running,
    showing,
    storing,
    telling,
    topology,
)

SAFEGUARDS = (
    *gym.ROWS,
    *nemo.ROWS,
    *callers.ROWS,
    *costs.ROWS,
    *dialects.ROWS,
    *edges.ROWS,
    *storing.ROWS,
    *buckets.ROWS,
    *running.ROWS,
    *going_back.ROWS,
    *topology.ROWS,
    *pumping.ROWS,
    *reading.ROWS,
    *telling.ROWS,
    *leaving.ROWS,
    *showing.ROWS,
)
