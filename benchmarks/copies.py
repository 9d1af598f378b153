"""Makes parked rollouts by copying one saved rollout, to get more than could run at once."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Self

from attrs import frozen


@frozen
class Template:
    """The records of one saved rollout. `lines` has them by kind of server, then by file."""

    rollout: str
    lines: dict[str, dict[str, str]]

    @classmethod
    def of(cls, rollout: str, files: Iterable[Path]) -> Self:
        """Read the template from the files of a snapshot that contains only this rollout."""
        parts = {path.parent: path.parent.parent.name for path in files}
        lines = {
            kind: {file.stem: file.read_text().strip() for file in folder.glob("*.jsonl")}
            for folder, kind in parts.items()
            if any(file.stat().st_size for file in folder.glob("*.jsonl"))
        }
        return cls(rollout, lines)

    def copies(self, kind: str, names: Sequence[str], file: str) -> Iterator[Any]:
        """Yield a copy of the file's record for each name, as a server of this kind reads it."""
        if line := self.lines[kind].get(file):
            for name in names:
                yield json.loads(line.replace(self.rollout, name))


def park(server: Any, made_of: Template, names: Sequence[str]) -> None:
    """Replace the server's rollouts with these copies, using its own code for a restore."""
    server.stage(server.check(partial(made_of.copies, server.kind, names)))
    server.activate(1)
