"""Helpers for pages that start servers: a copy with free ports, and an activated environment."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

from quiesce.demo.processes import free_ports

ACTIVATED = {"VIRTUAL_ENV": sys.prefix, "PATH": f"{sys.prefix}/bin:{os.environ['PATH']}"}


def on_free_ports(name: str, folder: Path, *ports: int) -> Path:
    text = (Path(__file__).parents[2] / "docs" / name).read_text(encoding="utf-8")
    copy = folder / Path(name).name
    copy.write_text(with_free_ports(text, *ports), encoding="utf-8")
    return copy


def with_free_ports(text: str, *ports: int) -> str:
    for port, free in zip(ports, free_ports(len(ports)), strict=True):
        text = re.sub(rf"\b{port}\b", str(free), text)
    return text
