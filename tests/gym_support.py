"""Shared helpers for the tests of the trainer's side of Gym."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import httpx
from attrs import define, field

from quiesce.fsm.ports.outcome import Anchor
from quiesce.fsm.ports.participant import Attempt, Restore
from quiesce.fsm.ports.store import Fence, FileEntry
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.connections import MinimalClient
from quiesce.participants.gym.client.fan_out import FanOut, deliver
from quiesce.participants.gym.protocol import wire
from quiesce.util.secrets import bearer
from tests.scripted_gym import RUN_TOKEN, TOKEN, ScriptedGym

FENCE = Fence("root", 3, 7)
LABEL = "a test"
FOLDER, SNAPSHOT = "tmp_000003-000007_abcdef01", "snapshot_000003-000007"


def five_servers() -> ScriptedGym:
    """Return two policy servers, two agent servers and one resource server, in a mixed order."""
    return ScriptedGym(
        ("resource", "tools"),
        ("agent", "a0"),
        ("policy", "p0"),
        ("agent", "a1"),
        ("policy", "p1"),
    )


def actor_of(gym: ScriptedGym, wire_to: httpx.AsyncBaseTransport | None = None) -> GymCoordinator:
    """Return a coordinator for `gym`. If `wire_to` is given, messages use that transport."""
    return GymCoordinator(
        gym.servers,
        TOKEN,
        run_token=RUN_TOKEN,
        transport=wire_to or gym,
        retry_pauses_s=(0.0, 0.0),
    )


def control(timeout_s: float = 5.0, fence: Fence = FENCE) -> dict[str, Any]:
    return {"fence": fence, "label": LABEL, "timeout_s": timeout_s}


def prepare(timeout_s: float = 5.0, fence: Fence = FENCE) -> wire.Prepare:
    return wire.Prepare(**control(timeout_s, fence), lease_s=60.0)


def drain(timeout_s: float = 5.0) -> wire.Drain:
    return wire.Drain(**control(timeout_s))


def commit(timeout_s: float = 5.0) -> wire.Commit:
    return wire.Commit(**control(timeout_s), folder=FOLDER)


def release(timeout_s: float = 5.0, fence: Fence = FENCE) -> wire.Release:
    return wire.Release(**control(timeout_s, fence))


def continuation(rollout: str, call: str | None = "call-2", **revisions: int) -> wire.Continuation:
    return wire.Continuation(1, rollout, 0, rollout, call, revisions)


def entry(path: str) -> FileEntry:
    return FileEntry(path, 1, "0" * 64)


def run(main: Callable[[], Any]) -> Any:
    """Run a test's coroutine with a timeout, so that a hang fails here and not in the runner."""
    return asyncio.run(asyncio.wait_for(main(), 100))


async def until(condition: Callable[[], bool]) -> None:
    """Let other tasks run until the condition holds. `run` limits how long that may take."""
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0)


@define
class Operation:
    """The engine's side of an Attempt or Restore."""

    fence: Fence = FENCE
    label: str = LABEL
    lease_s: float = 60.0
    facts: dict[str, Mapping[str, Any]] = field(factory=dict)
    unreleased: dict[str, frozenset[str]] = field(factory=dict)
    left_s: float = 5.0
    waited_s: float | None = None
    waited_for: list[str] = field(factory=list)
    calls: list[tuple[str, str]] = field(factory=list)

    def remaining_s(self) -> float:
        return self.left_s

    def waiting_for(self, participant: str, names: Iterable[str]) -> None:
        self.waited_for = list(names)

    def called(self, participant: str, server: str, operation: str, **times: Any) -> None:
        self.calls.append((server, operation))

    def report_wait(self, mean_s: float) -> None:
        self.waited_s = mean_s

    async def in_thread[T](self, function: Callable[[], T]) -> T:
        return function()


@define
class Draft:
    name: str = FOLDER
    id: str = SNAPSHOT
    fence: Fence = FENCE
    files: list[FileEntry] = field(factory=list)

    def part(self, folder: str) -> Any:
        raise AssertionError("Gym's servers write their parts themselves")

    def note(self, files: tuple[FileEntry, ...]) -> None:
        self.files.extend(files)


@define
class Part:
    entries: tuple[FileEntry, ...] = ()

    def files(self) -> tuple[FileEntry, ...]:
        return self.entries


@define
class Snapshot:
    """A fake published snapshot with only the members that Gym uses."""

    entries: tuple[FileEntry, ...] = ()
    facts: dict[str, Any] = field(factory=dict)
    id: str = SNAPSHOT
    anchor: Anchor | None = None
    fence: Fence = field(factory=lambda: Fence("root", 0, 0))

    def part(self, folder: str) -> Part:
        assert folder == "gym"
        return Part(self.entries)


def attempt_of(operation: Operation, draft: Draft | None = None) -> Attempt:
    return Attempt("gym", operation, draft or Draft())


def restore_of(operation: Operation, snapshot: Any = None) -> Restore:
    return Restore("gym", operation, snapshot)


def relays_to(servers, transport, token=TOKEN, before=lambda _relay, _wave: asyncio.sleep(0)):
    """Return a fan-out with one relay in this process for each server, under that server's name."""
    urls, client = {it.name: it.url for it in servers}, MinimalClient(transport, bearer(token))

    async def post(server, wave, body):
        response = await client.request("POST", urls[server] + wave.route, body, **wave.headers)
        return response.status_code, response.content

    async def forward(relay, wave):
        await before(relay, wave)
        return await deliver(wave, post, forward)

    return FanOut(str, forward)
