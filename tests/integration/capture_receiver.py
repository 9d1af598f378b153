"""Runs the trainer's receiver of capture rows as a separate process, for tests."""

from __future__ import annotations

import argparse

from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.servers.policy.sink import receiver
from quiesce.servers.serve import serve

if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--port", type=int, required=True)
    serve(receiver(MemoryDataPlane(), "secret"), "127.0.0.1", parser.parse_args().port)
