"""A process of the job that a fork server has started, and that then moves onto its host."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

from tests.kills.lost import processes


def main(arguments: list[str]) -> None:
    (holder, *rest), folder, libc = arguments, Path.cwd(), ctypes.CDLL(None, use_errno=True)
    for kind in ("net", "mnt"):
        with Path(f"/proc/{holder}/ns/{kind}").open("rb") as namespace:
            if libc.setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"Cannot enter the {kind} namespace of {holder}.")
    os.chdir(folder)
    processes.main(rest)
