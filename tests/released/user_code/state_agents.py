"""An agent whose tasks each keep their total in another kind of state. Results are as in agents.py.

An observation that has a random text shows whether the saved state was loaded, or made again.
"""

import datetime
import json
import os
import subprocess
import tempfile
import uuid
from dataclasses import dataclass
from pathlib import Path

import agents
import numpy as np
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

import quiesce

SESSIONS = {}


@quiesce.checkpointed("open", "add")
class Object:
    async def open(self):
        self.name = os.urandom(4).hex()
        self.numbers = {}

    async def add(self, number):
        self.numbers[len(self.numbers)] = (number, np.arange(number))
        return f"{sum(len(array) for _, array in self.numbers.values())} {self.name}"


@quiesce.checkpointed("open", "add", complete=True, close="close")
class Folder:
    async def open(self):
        self.folder = tempfile.TemporaryDirectory()
        self.run(
            f"mkdir below; echo {os.urandom(4).hex()} > below/name; touch numbers scratch; "
            "ln -s numbers link; echo 'echo $(($(cat link))) $(cat below/name)' > show; "
            "chmod +x show"
        )

    async def add(self, number):
        return self.run(f"rm -f scratch; echo +{number} >> numbers; ./show")

    def run(self, line):
        return subprocess.check_output(line, shell=True, cwd=self.folder.name, text=True).strip()

    def close(self):
        self.folder.cleanup()


class Session:
    """A session of the server at `url`."""

    url = "http://served"

    async def post(self, path, body=None):
        headers = self.headers()
        reply = await agents.client.post(f"{self.url}/sessions{path}", json=body, headers=headers)
        return reply.raise_for_status().json()

    def headers(self):
        return {}

    async def open(self):
        self.name = await self.post("")

    async def add(self, number):
        return str(await self.post(f"/{self.name}", number))


class AttachedTool(Session):
    url = "http://surviving/v1"


@quiesce.checkpointed("open", "add", mode="attach")
class Attached(Session):
    url = os.environ["SERVICE"]

    async def attach(self):
        await self.post(f"/{self.name}", 0)


class AttachedWithKeys(Attached):
    def headers(self):
        return {"Idempotency-Key": quiesce.call_id()}


async def open_session(request):
    name = str(uuid.uuid4())
    SESSIONS[name] = []
    return JSONResponse(name)


async def add_to_session(request):
    name = request.path_params["name"]
    SESSIONS[name].append(await request.json())
    return JSONResponse(f"{sum(SESSIONS[name])} {name}")


ROUTES = {"/sessions": open_session, "/sessions/{name}": add_to_session}
served = Starlette(routes=[Route(*route, methods=["POST"]) for route in ROUTES.items()])
codec = quiesce.SessionDict(SESSIONS)


class Variable:
    """A total that a replay rebuilds."""

    async def open(self):
        self.total = 0

    async def add(self, number):
        self.total += number
        return f"{self.total} {self.observe()}"

    def observe(self):
        return ""


@dataclass
class Draw:
    text: str


@quiesce.step
def draw_json():
    return {"pair": (os.urandom(4).hex(), 0.5), "by_number": {1: None}}


@quiesce.step
def fail_plainly():
    raise KeyError("plain")


@quiesce.step(exact=True)
def draw_exactly():
    return {1: (Draw(os.urandom(4).hex()), {2}, datetime.date(2000, 1, 2), np.arange(3), b"\xff")}


@quiesce.step(exact=True)
def fail_exactly():
    raise KeyError(os.urandom(4).hex())


@quiesce.step
def append_to(notes):
    notes.append("note")


class PlainSteps(Variable):
    def observe(self):
        try:
            fail_plainly()
        except Exception:  # noqa: BLE001
            return json.dumps(draw_json())


class ExactSteps(Variable):
    def observe(self):
        try:
            fail_exactly()
        except KeyError as error:
            return f"{error!r} {draw_exactly()}"


class ChangedInput(Variable):
    def observe(self):
        append_to([])
        return ""


class Command(Variable):
    def observe(self):
        return subprocess.check_output(["true"], text=True)


class FailingOnce(Variable):
    def observe(self):
        if not (flag := Path("has-failed")).exists():
            flag.touch()
            raise ValueError("The first attempt fails.")
        return ""


async def play(task):
    state = globals()[task.get("state", "Variable")]()
    await state.open()
    result = await agents.converse(task, state.add)
    if task["generation"] in task.get("fails", ()):
        raise ValueError(json.dumps(result))
    return result | {"details": {"pair": (1, 2.5), "by_number": {1: [None, True, "ü"]}}}
