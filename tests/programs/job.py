"""Controls a one-rollout job from a test. Its processes are in tests.programs.processes."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
from attrs import asdict, frozen
from starlette.responses import Response

from quiesce.checks.in_process import read_body
from quiesce.checks.loop_check.model import CALL, ScriptedModel
from quiesce.fsm.ports.store import Fence
from quiesce.participants.gym.protocol import wire
from tests.integration.http_support import serving
from tests.kills.job import LOOK_EVERY_S, SubprocessJob
from tests.kills.processes import TOKEN
from tests.programs import script
from tests.programs.processes import SAVE, SETUP, Setup

EVERYBODY = ("agent", "policy", "trainer")
WAYS = ["replay", "handoff"]


class Outside:
    """An ASGI app for everything that survives the kills: the model and a side-effect counter.

    asked: The messages of each model call.
    stop: The point at which to block a caller: `middle/<turn>` in a tool, or `model/<turn>`.
    stopped: The point at which a caller was last blocked.
    """

    def __init__(self, harness: str) -> None:
        self.asked, self.effects = list[list[dict[str, Any]]](), 0
        self.stop = self.stopped = ""
        self._model = ScriptedModel(lambda _, turn: script.answer(harness, turn))

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["method"] == "GET":
            self.effects += scope["path"] == "/effect"
            await self._reach(scope["path"][1:])
            await Response()(scope, receive, send)
            return
        body = await read_body(receive)
        self.asked.append(messages := json.loads(body)["messages"])
        # Derive the turn from the history alone, so that a wrong history gets a wrong reply.
        CALL.set(1 + sum(message["role"] == "assistant" for message in messages))
        await self._reach(f"model/{CALL.get()}")
        await self._model(scope, lambda: asyncio.sleep(0, {"body": body}), send)

    async def _reach(self, place: str) -> None:
        while self.stop == place:
            self.stopped = place
            await asyncio.sleep(LOOK_EVERY_S)


@frozen
class End:
    """The outcome of a rollout, with its random token replaced by a placeholder.

    messages: The messages of the last model call.
    row: The training row, which joins the token-capture rows.
    counts: The counters of the last program server.
    """

    files: dict[str, str]
    listing: list[str]
    messages: list[dict[str, Any]]
    row: dict[str, Any]
    calls: int
    effects: int
    counts: dict[str, int]

    def __str__(self) -> str:
        return f"model calls {self.calls}, effects {self.effects}"


class ProgramJob(SubprocessJob):
    MODULE = "tests.programs.processes"

    def __init__(self, path: Path, harness: str, outside: Outside, port: int) -> None:
        super().__init__(path)
        script.make_image(path / "image")
        self.outside, self._harness, self._port = outside, harness, port

    def begin(self, **changed: Any) -> None:
        """Start new processes, which restore the newest snapshot if there is one.

        `changed` overrides fields of `Setup`.
        """
        setup = Setup(
            harness=self._harness, outside=self._port, resume=WAYS, arguments=[], files={}
        )
        self.start(*EVERYBODY, env={SETUP: json.dumps(setup | changed)})

    def waits_at(self, place: str) -> None:
        """Start or continue the rollout, and wait until it is blocked at `place`."""
        self.outside.stop = place
        if not self.processes.processes.keys() & EVERYBODY:
            self.begin()
        self.until(lambda: self.outside.stopped == place, place)

    def save(self) -> None:
        (asked := self.folder.path / SAVE).touch()
        self.until(lambda: not asked.exists(), "the snapshot")
        assert self.outcomes()[-1] == "saved"

    def crash(self) -> None:
        """Kill only the job's three processes, and check that the sandbox exits by itself."""
        assert self.in_sandboxes()
        for name in EVERYBODY:
            self.kill(name)
        self.until(lambda: not self.in_sandboxes(), "the end of the sandbox")
        assert len(self.scratch_folders()) == 1, "it is the next server's to remove"
        self.outside.stop = ""

    def counts(self) -> dict[str, int]:
        url = f"{self.folder.url('agent')}{wire.CHECKPOINT}/status"
        headers = {"Authorization": f"Bearer {TOKEN}"}
        asked = {"fence": asdict(Fence("any", 0, 0)), "label": "test", "timeout_s": 60}
        return httpx.post(url, json=asked, headers=headers, timeout=60).json()["counts"]

    def end(self) -> End:
        """Let the rollout finish, and return its outcome.

        Checks that nothing is left behind, and that the files hold the token that the model saw.
        """
        self.outside.stop = ""
        self.until(self.folder.ended.exists, "the end")
        ended = json.loads(self.folder.ended.read_text(encoding="utf-8"))
        assert ended["stray"] == []
        assert (self.in_sandboxes(), self.scratch_folders()) == ([], [])
        result = json.loads(ended["row"].pop("result"))
        text = json.dumps([result["files"], self.outside.asked[-1]])
        assert len(set(script.TOKEN.findall(text))) == 1
        # pi tells the model the date, and a run may pass midnight.
        files, messages = json.loads(
            re.sub(r"\d{4}-\d\d-\d\d", "", script.TOKEN.sub("TOKEN", text))
        )
        counted = len(self.outside.asked), self.outside.effects, self.counts()
        return End(files, result["listing"], messages, ended["row"], *counted)

    def in_sandboxes(self) -> list[str]:
        """Return the names of the processes, in any namespace, that see a mount of this job."""
        found, scratch = [], f"/{self.folder.path.name}/scratch/"
        for table in Path("/proc").glob("[0-9]*/mountinfo"):
            with contextlib.suppress(OSError):
                if scratch in table.read_text(errors="replace"):
                    found.append((table.parent / "comm").read_text().strip())
        return found

    def scratch_folders(self) -> list[Path]:
        return list(self.folder.path.glob("scratch/*/*"))


@contextlib.contextmanager
def program_job(path: Path, harness: str) -> Iterator[ProgramJob]:
    """Yield a job in `path`, a new folder whose name no other job on this machine has."""
    outside = Outside(harness)
    with serving({"outside": outside}) as urls:
        job = ProgramJob(path, harness, outside, httpx.URL(urls["outside"]).port or 0)
        try:
            yield job
        finally:
            outside.stop = ""
            job.stop()
