"""Writes snapshots of jobs in simulated processes, each in a small root, and defines those jobs.

The snapshots come from the job in `tests/crashes/saved_job.py`. Changing its loop or its servers'
names makes it a different job, so keep the old version for these snapshots.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce import Anchor
from quiesce.integrations.nemo_gym.sessions import SESSION_ID
from quiesce.integrations.nemo_gym.wrapping import NemoSettings, resource_server
from quiesce.participants.gym.protocol import wire
from quiesce.storage.folder.reader import read_manifest
from quiesce.storage.format.names import MANIFEST, records_in, segment_of
from quiesce.storage.parts.part import SavedFolder
from quiesce.testing import ToolCall
from tests.crashes.saved_job import SavedJob, ThreeSpeeds, with_saved_job
from tests.gym_world import TOKEN

KEPT = ("root.json", "lineage")
FOR_PEOPLE = frozenset({"config", "facts"})  # Adding to these manifest keys affects no reader.


class Diary:
    """An environment in NeMo Gym's style, with its sessions in a dictionary keyed by session id.

    The sessions are pickled, and contain instances of quiesce's classes.
    """

    def __init__(self, name: str) -> None:
        self.config, self.server_client = SimpleNamespace(name=name, host="-", port=0), None
        self.sessions: dict[str, dict[str, Any]] = {}
        self.app = Starlette(routes=[Route("/add", self.add, methods=["POST"])])

    async def add(self, request: Request) -> JSONResponse:
        session = f"session of {request.headers[wire.ROLLOUT]}"
        request.scope["session"] = {SESSION_ID: session}  # A session cookie would be put here.
        held = self.sessions.setdefault(session, {"calls": [], "anchor": Anchor(0, "weights")})
        held["calls"].append(ToolCall("add", **await request.json()))
        assert held["anchor"] == Anchor(0, "weights")
        return JSONResponse({"count": sum(one.arguments["n"] for one in held["calls"])})


class Pickled(ThreeSpeeds):
    def _server(self, kind: wire.Kind, name: str, *of: Any) -> Any:
        if kind != "resource":
            return super()._server(kind, name, *of)
        diary = Diary(name)
        return resource_server(
            diary, diary.app, NemoSettings(self.root, TOKEN, None, None), ["sessions"]
        )


JOBS: dict[str, type[ThreeSpeeds]] = {"whole": ThreeSpeeds, "pickled": Pickled}


def write(name: str, root: Path, folder: Path) -> None:
    """Run the named job in the working directory `folder`, and copy its snapshot to `root`."""

    async def keep(whole: SavedJob) -> None:
        for one in (*KEPT, whole.snapshot.name):
            source = whole.root / one
            copy = shutil.copytree if source.is_dir() else shutil.copy
            copy(source, root / one)

    root.mkdir(parents=True)
    with_saved_job(folder / "root", keep, JOBS[name])


def form(root: Path) -> set[str]:
    """Return the snapshot's schema: every key of every kind of file, with its value types."""
    (snapshot,) = root.glob("snapshot_*")
    found: set[str] = set()
    for path in snapshot.rglob("*.json*"):
        data = path.read_bytes()
        values = [
            json.loads(one) for one in (data.splitlines() if path.suffix == ".jsonl" else [data])
        ]
        if path.name == MANIFEST:
            values = [{key: one for key, one in values[0].items() if key not in FOR_PEOPLE}]
        kind = "index" if ".index." in path.name else records_in(path.name) or path.name
        place = path.parent.relative_to(snapshot) / str(kind)
        found.update(line for value in values for line in _lines(value, str(place)))
    files = read_manifest(snapshot).files
    for part in {file.path.rpartition("/")[0] for file in files if segment_of(file.path)}:
        saved = SavedFolder(root, snapshot.name, part, files)
        for name in saved._logs_in("").collections:
            found.add(f"{part}/{name}: in a log")
            found.update(*(_lines(value, f"{part}/{name}") for value in saved.records(name)))
    return found


def _lines(value: Any, place: str) -> Iterator[str]:
    if isinstance(value, dict):
        for key, one in value.items():
            yield from _lines(one, f"{place}.{key}")
    elif isinstance(value, list):
        for one in value:
            yield from _lines(one, f"{place}[]")
    else:
        yield f"{place}: {type(value).__name__}"
