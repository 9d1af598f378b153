"""Reads pickled calls from stdin, runs them, and writes the pickled results to stdout."""

from __future__ import annotations

import os
import pickle
import sys

from tests.simulation.runner import warm_up

if __name__ == "__main__":
    warm_up()
    while sys.stdin.buffer.peek(1):
        pickle.dump(pickle.load(sys.stdin.buffer)(), sys.stdout.buffer)
        sys.stdout.buffer.flush()
    os._exit(0)  # The killed processes of the warm-up must not be finalized.
