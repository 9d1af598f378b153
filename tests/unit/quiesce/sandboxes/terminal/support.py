"""Writes Harbor task folders."""

from __future__ import annotations

FILES = {
    "task.toml": b'[agent]\ntimeout_sec = 9\n[environment]\nmemory = "2G"\nallow_internet = false',
    "instruction.md": b"<!-- a canary -->\n\nDo it.\n",
    "environment/Dockerfile": b"FROM scratch\nENTRYPOINT []\n",
    "tests/test.sh": b"#!/bin/sh\n",
}


def write(folder, changes=()):
    for name, data in (FILES | dict(changes)).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        if data is not None:
            (folder / name).write_bytes(data)
