"""A save and a restore of real Gym servers over HTTP: engine, Gym, actor, folder store.

Two rollouts of three turns each are saved during their second turn. Every process is then
replaced by a fresh one, and each rollout continues after its second turn.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Aborted, AbortReason, Refused, RestoreFailed, Saved
from quiesce.fsm.ports.participant import Attempt, Facts, Participant, Restore
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.participant import Gym
from quiesce.participants.gym.protocol import wire
from quiesce.servers.agent.server import AgentServer
from quiesce.servers.hold import gate
from quiesce.servers.policy.server import PolicyServer
from quiesce.servers.resource.server import ResourceServer
from quiesce.storage.folder.store import FolderStore
from tests.gym_support import run, until
from tests.harness.model import MockModel
from tests.integration.http_support import Ports, served
from tests.scripted_gym import TOKEN

TURNS = 3
ROLLOUTS = ("p7_g2", "p8_g0")
NAMES: dict[str, wire.Kind] = {"agent0": "agent", "policy": "policy", "tools": "resource"}


def call_of(body: dict[str, Any]) -> tuple[str, int]:
    """Return the rollout and the turn of a model call."""
    return body["messages"][0]["content"], len(body["messages"])


def name_the_turn(body: dict[str, Any]) -> dict[str, Any]:
    rollout, turn = call_of(body)
    message = {"role": "assistant", "content": f"{rollout} turn {turn}"}
    return {"message": message, "token_ids": [turn]}


class Counter:
    """An environment with one counter for each rollout, and its codec.

    Calls from the rollout named in `slow` wait for `go_on`.
    """

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self.slow, self.waits, self.go_on = "", asyncio.Event(), asyncio.Event()
        self.app = Starlette(routes=[Route("/add", self.add, methods=["POST"])])

    async def add(self, request: Request) -> JSONResponse:
        rollout = request.headers[wire.ROLLOUT]
        if rollout == self.slow:
            self.waits.set()
            await self.go_on.wait()
        self.counts[rollout] = self.counts.get(rollout, 0) + 1
        return JSONResponse({"count": self.counts[rollout]})

    def export_session(self, rollout_id: str) -> Any:
        return self.counts.get(rollout_id)

    def import_session(self, rollout_id: str, state: Any) -> None:
        self.counts[rollout_id] = state

    def drop_session(self, rollout_id: str) -> None:
        self.counts.pop(rollout_id, None)


async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> dict[str, Any]:
    """A user's agent loop that calls the model and the tool in turn, unaware of snapshots."""
    messages, counts = [{"role": "user", "content": task["rollout"]}], []
    for _ in range(TURNS):
        url = "http://policy/v1/chat/completions"
        reply = (await http.post(url, json={"messages": messages})).json()
        messages.append(reply["choices"][0]["message"])
        counts.append((await http.post("http://tools/add", json={})).json()["count"])
    said = [message["content"] for message in messages[1:]]
    return {"said": said, "counts": counts}


class HttpGymHarness:
    """All processes of one incarnation: Gym's servers, the model, the trainer's engine."""

    def __init__(self, root: Path, sink: MemoryDataPlane, **config: Any) -> None:
        self.upstream = MockModel(name_the_turn, self._hold_second_turns)
        self.may_answer = asyncio.Event()
        self.all_wait = asyncio.Event()
        self.counter = Counter()
        self.sink = sink
        self.ports = Ports(dict.fromkeys([*NAMES, "upstream"]))
        urls = self.ports.urls
        targets = {"policy": urls["policy"], "tools": urls["tools"]}
        self.network = httpx.AsyncHTTPTransport()  # Shared by the servers, and closed in `up`.
        self.agent = AgentServer("agent0", loop, targets, root, TOKEN, inner=self.network)
        self.apps = {
            "upstream": self.upstream.app,
            "agent0": self.agent.app,
            "policy": PolicyServer(
                "policy", urls["upstream"], sink, root, TOKEN, inner=self.network
            ).app,
            "tools": ResourceServer(
                "tools", self.counter.app, codec=self.counter, root=root, token=TOKEN
            ).app,
        }
        self.root = root
        self.start_trainer(**config)

    @property
    def calls(self) -> list[tuple[str, int]]:
        return [call_of(body) for body in self.upstream.received]

    async def _hold_second_turns(self, request: Request) -> None:
        if call_of(await request.json())[1] == 2:
            if len({name for name, turn in self.calls if turn == 2}) == len(ROLLOUTS):
                self.all_wait.set()
            await self.may_answer.wait()

    def start_trainer(self, **config: Any) -> None:
        """Simulate a new trainer process. The servers keep running."""
        urls = self.ports.urls
        servers = [GymServer(kind, name, urls[name]) for name, kind in NAMES.items()]
        self.actor = GymCoordinator(servers, TOKEN)
        self.store = FolderStore(self.root)
        self.controller = LastToDrain(self.may_answer)
        participants = [Gym([self.actor]), self.controller]
        self.engine = SnapshotEngine(EngineConfig(**config), self.store, participants)

    @contextlib.asynccontextmanager
    async def up(self) -> AsyncIterator[HttpGymHarness]:
        async with served(self.apps, self.ports), contextlib.aclosing(self.network):
            yield self
            await self.stop_trainer()

    async def stop_trainer(self) -> None:
        await self.engine.close()
        await self.actor.close()

    def start(self, rollout: str, attempt: int = 0, **expect: Any) -> asyncio.Task[wire.RunReply]:
        request = wire.RunRequest(
            rollout_id=rollout,
            attempt_index=attempt,
            incarnation=self.store.incarnation,
            lineage=0,
            task={"rollout": rollout},
            **({"expect": "fresh"} | expect),
        )
        return asyncio.create_task(self.actor.run_rollout("agent0", request))

    async def until_all_wait(self) -> list[asyncio.Task[wire.RunReply]]:
        """Start every rollout; return when each waits for its second model call."""
        await self.engine.open()
        runs = [self.start(rollout) for rollout in ROLLOUTS]
        await self.all_wait.wait()
        return runs

    async def saved_and_busy(self) -> asyncio.Task[wire.RunReply]:
        """Save, let the saved rollouts finish, and return a new one that is blocked in a tool."""
        runs = await self.until_all_wait()
        assert isinstance(await self.engine.save(), Saved)
        await asyncio.gather(*runs)
        self.counter.slow = "p5_g0"
        busy = self.start("p5_g0")
        await self.counter.waits.wait()
        return busy


class LastToDrain(Participant):
    """A stand-in controller that unblocks the model once Gym is paused.

    On a restore, it tells the other participants to drop the rollouts in `discard`.
    """

    name, calls, restore_step = "controller", frozenset({"gym"}), "load_controller"

    def __init__(self, may_answer: asyncio.Event) -> None:
        self._may_answer = may_answer
        self.gym: Facts = {}
        self.discard: list[str] = []
        self.answers = True

    async def drain(self, attempt: Attempt) -> None:
        if self.answers:
            self._may_answer.set()

    async def commit(self, attempt: Attempt) -> Facts:
        return {}

    async def restore(self, restore: Restore) -> Facts:
        self.gym = restore.facts["gym"]
        return {"discard": self.discard}

    async def resume(self, attempt: Attempt | Restore) -> None:
        """Do nothing. A real controller would resume sending prompts here."""


def expected(rollout: str) -> dict[str, Any]:
    said = [f"{rollout} turn {turn}" for turn in range(1, TURNS + 1)]
    return {"said": said, "counts": list(range(1, TURNS + 1))}


def rows_of(rollout: str, *runs: int) -> tuple[str, ...]:
    """Return the row keys of a history whose call N was made by run `runs[N - 1]`."""
    keys = (wire.capture_key(rollout, attempt) for attempt in runs)
    return tuple(f"{key}/call-{number}" for number, key in enumerate(keys, start=1))


def test_restored_rollouts_continue_after_their_last_saved_turn(tmp_path: Path) -> None:
    async def main() -> None:
        sink = MemoryDataPlane()
        first = HttpGymHarness(tmp_path / "root", sink)
        async with first.up():
            runs = await first.until_all_wait()
            outcome = await first.engine.save()
            assert isinstance(outcome, Saved), outcome
            assert outcome.unreleased == {}
            assert outcome.facts["gym"] == {
                "continuations": 2,
                "finished": 0,
                "sessions": 2,
                "restarts": {},
                "servers": ["agent0", "policy", "tools"],
            }
            # The rollouts resume, and end as if there had been no save.
            replies = await asyncio.gather(*runs)
            assert [reply.result for reply in replies] == [expected(name) for name in ROLLOUTS]

        # Replace every process, so that only the snapshot remains.
        second = HttpGymHarness(tmp_path / "root", sink)
        second.controller.discard = ["p8_g0"]
        second.may_answer.set()
        async with second.up():
            restored = await second.engine.restore()
            assert restored.snapshot == outcome.snapshot
            found = second.controller.gym
            assert found["_continuations"]["p7_g2"] == {
                "attempt_index": 0,
                "server": "agent0",
                "capture_key": "p7_g2",
                "last_call": "call-2",
            }
            assert found["_rows"]["p7_g2"] == rows_of("p7_g2", 0, 0)

            reply = await second.start("p7_g2", 1, expect="continuation", expect_call="call-2")
            assert reply.result == expected("p7_g2")
            assert (reply.turns, reply.replayed) == (3, 2)
            assert reply.rows == rows_of("p7_g2", 0, 0, 1)
            assert second.calls == [("p7_g2", 3)]
            assert second.counter.counts == {"p7_g2": 3}

            # The controller discarded the other rollout, so it can only start over.
            with pytest.raises(Refused, match=wire.NO_CONTINUATION):
                await second.start("p8_g0", 1, expect="continuation", expect_call="call-2")

    run(main)


def test_inspect_lists_the_saved_sessions_and_rollouts(tmp_path: Path) -> None:
    async def main() -> None:
        world = HttpGymHarness(tmp_path / "root", MemoryDataPlane())
        async with world.up():
            runs = await world.until_all_wait()
            assert isinstance(await world.engine.save(), Saved)
            await asyncio.gather(*runs)
            topology = {
                participant.name: dict(await participant.describe())
                for participant in world.engine.participants
            }
            formats = {
                participant.name: participant.format_version
                for participant in world.engine.participants
            }
            saved = await world.store.newest(topology, formats, if_bad="raise")
            assert saved is not None
            shown = Gym.inspect(saved.part("gym"))
            assert shown["sessions"] == 2
            for rollout in ROLLOUTS:
                assert shown["rollouts"][rollout] == {
                    "server": "agent0",
                    "run": 0,
                    "last_call": "call-2",
                    "rows": 2,
                }

    run(main)


def test_an_unresponsive_model_aborts_the_save_and_the_rollouts_continue(tmp_path: Path) -> None:
    async def main() -> None:
        world = HttpGymHarness(
            tmp_path / "root", MemoryDataPlane(), prepare_timeout_s=2.0, straggler="abort"
        )
        world.controller.answers = False
        async with world.up():
            runs = await world.until_all_wait()
            outcome = await world.engine.save()
            assert isinstance(outcome, Aborted), outcome
            # On a busy machine, the deadline can pass before the servers' refusals arrive. Tests
            # on virtual time check which rollouts the refusals name.
            assert outcome.reason in (AbortReason.REFUSED, AbortReason.TIMEOUT)
            world.may_answer.set()
            replies = await asyncio.gather(*runs)
            assert [reply.result for reply in replies] == [expected(name) for name in ROLLOUTS]

    run(main)


def test_drain_none_does_not_wait_for_the_model(tmp_path: Path) -> None:
    """The rollout is saved at its last finished turn, and repeats the model call once restored."""

    async def main() -> None:
        sink = MemoryDataPlane()
        first = HttpGymHarness(tmp_path / "root", sink, drain="none")
        first.controller.answers = False
        async with first.up():
            runs = await first.until_all_wait()
            assert isinstance(await first.engine.save(), Saved)
            first.may_answer.set()
            replies = await asyncio.gather(*runs)
            assert [reply.result for reply in replies] == [expected(name) for name in ROLLOUTS]
            assert first.calls.count(("p7_g2", 2)) == 1

        second = HttpGymHarness(tmp_path / "root", sink)
        second.may_answer.set()
        async with second.up():
            await second.engine.restore()
            place = second.controller.gym["_continuations"]["p7_g2"]
            assert place["last_call"] == "call-1"
            reply = await second.start("p7_g2", 1, expect="continuation", expect_call="call-1")
            assert reply.result == expected("p7_g2")
            assert second.calls == [("p7_g2", 2), ("p7_g2", 3)]
            assert reply.rows == rows_of("p7_g2", 0, 1, 1)

    run(main)


def test_a_straggler_in_a_tool_is_saved_as_before_its_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gate, "STRAGGLER_SHARE", 0.01)  # The remaining time is for messages.

    async def main() -> None:
        world = HttpGymHarness(tmp_path / "root", MemoryDataPlane(), prepare_timeout_s=60.0)
        world.counter.slow = "p7_g2"
        world.may_answer.set()
        async with world.up():
            await world.engine.open()
            runs = [world.start("p7_g2")]
            await world.counter.waits.wait()
            outcome = await world.engine.save()
            assert isinstance(outcome, Saved), outcome
            assert outcome.facts["gym"]["continuations"] == 1
            assert outcome.facts["gym"]["restarts"] == {}
            world.counter.go_on.set()
            (reply,) = await asyncio.gather(*runs)
            assert reply.result == expected("p7_g2")

    run(main)


def test_a_restore_ends_the_old_runs_on_surviving_servers(tmp_path: Path) -> None:
    """Only the trainer died, so its runs continue until the restore ends them (R4)."""

    async def main() -> None:
        world = HttpGymHarness(tmp_path / "root", MemoryDataPlane())
        async with world.up():
            lost = await world.saved_and_busy()
            old_actor, old_incarnation = world.actor, world.store.incarnation
            await world.engine.close()

            world.start_trainer()
            restoring = asyncio.create_task(world.engine.restore())
            await until(lambda: world.agent.gate.closed)
            world.counter.go_on.set()  # Fencing waits for this tool call, and blocks new ones.
            await restoring
            assert world.store.incarnation == old_incarnation + 1
            with pytest.raises(Refused) as caught:
                await lost
            assert caught.value.code == wire.STALE_ATTEMPT
            await old_actor.close()

            # The sessions are back in their saved state, without the work done since the save.
            reply = await world.start("p7_g2", 1, expect="continuation", expect_call="call-2")
            assert reply.result == expected("p7_g2")
            assert (reply.turns, reply.replayed) == (3, 2)

    run(main)


def test_a_restore_succeeds_while_a_tool_call_from_before_the_crash_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The restore cancels that call, so it cannot change the restored session."""
    monkeypatch.setattr(gate, "FENCE_WAIT_S", 0.1)

    async def main() -> None:
        world = HttpGymHarness(tmp_path / "root", MemoryDataPlane())
        async with world.up():
            runs = await world.until_all_wait()
            assert isinstance(await world.engine.save(then="stay_paused"), Saved)
            world.counter.slow = "p7_g2"  # Set this before the rollouts resume.
            await world.engine.let_go()
            await world.counter.waits.wait()
            await world.stop_trainer()

            world.start_trainer()
            await world.engine.restore()
            await asyncio.wait(runs)
            world.counter.slow = ""
            world.counter.go_on.set()
            found = world.controller.gym
            assert found["_continuations"].keys() == set(ROLLOUTS)
            expect = {"expect": "continuation", "expect_call": "call-2"}
            for rollout in ROLLOUTS:
                assert (await world.start(rollout, 1, **expect)).result == expected(rollout)

    run(main)


def test_servers_with_runs_of_another_job_are_taken_over_only_on_request(tmp_path: Path) -> None:
    """The servers know another root's UUID. A wrong address must not end their rollouts (H1)."""

    async def main() -> None:
        world = HttpGymHarness(tmp_path / "root", MemoryDataPlane())
        async with world.up():
            theirs = await world.saved_and_busy()
            await world.stop_trainer()

            world.root = tmp_path / "another"
            world.start_trainer()
            with pytest.raises(RestoreFailed, match=r"foreign_root.*rolled back"):
                await world.engine.restore(if_none="start")
            assert not world.agent.gate.closed
            assert world.agent.live_runs() == 1

            restoring = asyncio.create_task(
                world.engine.restore(if_none="start", if_foreign="take_over")
            )
            await until(lambda: world.agent.gate.closed)
            world.counter.go_on.set()
            await restoring
            assert world.agent.live_runs() == 0
            assert isinstance((await asyncio.gather(theirs, return_exceptions=True))[0], Refused)

    run(main)
