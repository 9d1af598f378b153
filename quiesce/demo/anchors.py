"""The demo trainer's checkpoints, one durable file per optimizer step.

Each file lists the rows that its step used, so that the audit can count every training row once. It
is written under a temporary name and then renamed, so a step is either durable or absent.
"""

from __future__ import annotations

import hashlib
import itertools
import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from quiesce.fsm.ports.outcome import Anchor
from quiesce.storage.disk import durable

BOOTSTRAP = Anchor(0, "bootstrap")  # the initial weights, before the first step
MAX_BYTES = 1 << 28


class Anchors:
    """The `step_<n>.json` files in `root`. Going back renames later steps to `aside_*`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        root.mkdir(parents=True, exist_ok=True)
        for leftover in root.glob("tmp_*"):
            durable.remove_file(leftover)

    def write(self, step: int, body: Mapping[str, Any]) -> Anchor:
        """Write a step's checkpoint durably. Repeating it with the same body is harmless.

        Raises FileExistsError if the step exists with another body, or OSError if the disk fails.
        """
        path, text = self._path(step), json.dumps(body, sort_keys=True)
        anchor = Anchor(step, hashlib.sha256(text.encode()).hexdigest())
        if durable.exists(path):
            if self._checked(step)[0] != anchor:
                raise FileExistsError(f"{path} is of another step {step}; set it aside first")
            return anchor
        draft = self.root / f"tmp_{path.name}"
        draft.unlink(missing_ok=True)
        content = json.dumps({"sha256": anchor.fingerprint, "body": text})
        durable.write_file(draft, content.encode())
        durable.rename_noreplace(draft, path)
        durable.fsync_directory(self.root)
        return anchor

    def newest(self) -> Anchor:
        """Return the last durable step, or `BOOTSTRAP`. Raises ValueError for a damaged file."""
        steps = self.steps()
        return self._checked(steps[-1])[0] if steps else BOOTSTRAP

    def steps(self) -> list[int]:
        """Return the steps that have a checkpoint file, in ascending order."""
        names = (path.stem.removeprefix("step_") for path in self.root.glob("step_*.json"))
        return sorted(int(name) for name in names)

    def read(self, step: int) -> dict[str, Any]:
        """Return a step's body. Raises ValueError if it is missing or damaged."""
        return self._checked(step)[1]

    def load(self, anchor: Anchor) -> None:
        """Go back to this checkpoint, and set later ones aside.

        Raises ValueError if it is missing, damaged or has another fingerprint.
        """
        if anchor.step and self._checked(anchor.step)[0] != anchor:
            raise ValueError(f"{self._path(anchor.step)} is not the checkpoint {anchor}")
        for step in self.steps():
            if step > anchor.step:
                durable.rename_noreplace(self._path(step), next(self._aside(step)))
        durable.fsync_directory(self.root)

    def _path(self, step: int) -> Path:
        """Return the path of a step's checkpoint file."""
        return self.root / f"step_{step:06}.json"

    def _aside(self, step: int) -> Iterator[Path]:
        """Yield unused `aside_*` paths to which a step's checkpoint can be renamed."""
        names = (self.root / f"aside_{step:06}_{number}.json" for number in itertools.count(1))
        return (path for path in names if not durable.exists(path))

    def _checked(self, step: int) -> tuple[Anchor, dict[str, Any]]:
        """Read a checkpoint's anchor and body. Raises ValueError if it is missing or damaged."""
        path = self._path(step)
        try:
            content = json.loads(durable.read_file(path, MAX_BYTES))
            text, fingerprint = content["body"], content["sha256"]
            if hashlib.sha256(text.encode()).hexdigest() != fingerprint:
                raise ValueError("its digest does not match")
            return Anchor(step, fingerprint), json.loads(text)
        except (ValueError, KeyError, TypeError, FileNotFoundError) as error:
            raise ValueError(f"{path} is not a whole checkpoint: {error}") from error
