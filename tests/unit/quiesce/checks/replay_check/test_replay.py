"""`replay` predicts the outcome of a restore, and has no side effects."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from attrs import evolve

from quiesce.checks.one_rollout import Reports
from quiesce.gym import AgentServer
from quiesce.participants.histories.history import History
from quiesce.testing import replay
from tests.unit.quiesce.checks.replay_check import loops
from tests.unit.quiesce.checks.replay_check.loops import GRADED, Agent, add, ask, changed

Snapshot = tuple[Path, History, Reports]
CHAT = "POST policy/v1/chat/completions"


@pytest.fixture(scope="module")
def snapshot(tmp_path_factory: pytest.TempPathFactory) -> Snapshot:
    folder = tmp_path_factory.mktemp("root")
    return folder, *asyncio.run(loops.saved(Agent(), folder))


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> History:
    return asyncio.run(loops.finished(Agent(), tmp_path_factory.mktemp("root")))


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.setblocking(False)
        yield listening


async def other_from_turn_2(self: Agent, http: Any, turn: int, said: str) -> None:
    await ask(http, self.system, said + "!" * (turn >= 2))


async def other_from_turn_4(self: Agent, http: Any, turn: int, said: str) -> None:
    await ask(http, self.system, said + "!" * (turn >= 4))


async def other_key_order(self: Agent, http: Any, turn: int, said: str) -> None:
    messages = [{"content": text, "role": "user"} for text in (self.system, said)]
    await http.post(loops.CHAT, json={"messages": messages})


async def retrying_for_ever(_: Agent, http: Any, turn: int, said: str) -> None:
    while True:
        with contextlib.suppress(Exception):
            await ask(http, said)
            return


async def swapped(_: Agent, http: Any, turn: int) -> None:
    await asyncio.gather(add(http, 2), add(http, 1))


async def other_route(_: Agent, http: Any, turn: int) -> None:
    await asyncio.gather(add(http, 1, "look"), add(http, 2))


async def one_more(_: Agent, http: Any, turn: int) -> None:
    await asyncio.gather(add(http, 1), add(http, 2), add(http, 3, "look"))


async def in_sequence(_: Agent, http: Any, turn: int) -> None:
    await add(http, 1)
    await add(http, 2)


async def no_sleep(_: Agent, turn: int) -> None:
    await loops.note(turn)


async def no_note(_: Agent, turn: int) -> None:
    await asyncio.sleep(0.001)


async def other_note(_: Agent, turn: int) -> None:
    await asyncio.sleep(0.001)
    await loops.note(-turn)


async def just_return(_: Agent, http: Any, counts: list[int]) -> Any:
    return {"reward": 0}


async def bug_in_turn_2(self: Agent, http: Any, turn: int) -> None:
    await Agent.act(self, http, {1: 1}[turn])


# Each entry holds the change, the reported cause, its turn, and the number of matching turns.
CHANGES: list[tuple[dict[str, Any], str, int | None, int | None]] = [
    ({}, "", None, None),
    ({"think": other_from_turn_4}, "", None, None),
    ({"end": just_return}, "", None, None),
    ({"system": "Be brief."}, f"another body for {CHAT}, at messages[0].content", 1, 0),
    ({"think": other_from_turn_2}, f"another body for {CHAT}, at messages[*].content", 2, 1),
    ({"think": other_key_order}, f"another body for {CHAT}, in key order, spacing or nulls", 1, 0),
    ({"act": swapped}, "", None, None),
    ({"act": other_route}, "another call: POST tools/look in place of POST tools/add", 1, 1),
    ({"act": in_sequence}, "", None, None),
    ({"rest": no_sleep}, "", None, None),
    ({"rest": no_note}, f"a missing call: step {loops.__name__}.note", 1, 1),
    ({"rest": other_note}, f"other arguments for step {loops.__name__}.note", 1, 1),
    ({"turns": lambda _: 2, "end": just_return}, f"ends early, before {CHAT}", 3, 2),
]


@pytest.mark.parametrize(("change", "cause", "turn", "kept"), CHANGES)
async def test_the_verdict_matches_a_real_restore(
    snapshot: Snapshot, change: dict[str, Any], cause: str, turn: int | None, kept: int | None
) -> None:
    folder, history, reports = snapshot
    GRADED.clear()
    verdict = await replay(history, changed(**change))
    assert (verdict.cause, verdict.turn, verdict.kept_turns) == (cause, turn, kept)
    assert verdict.outcome == ("diverges" if cause else "goes_on")
    assert GRADED == []
    reply = await loops.restored(changed(**change), folder, reports)
    assert bool(verdict) == (reply is not None and "ran_again" not in reply.resumptions)
    if not verdict:
        reply = await loops.restored(changed(**change), folder, reports, go_back=True)
        assert reply.replayed == verdict.kept_turns


async def test_an_extra_call_beside_the_saved_ones_is_a_difference(snapshot: Snapshot) -> None:
    verdict = await replay(snapshot[1], changed(act=one_more))
    assert verdict.cause == "an extra call: POST tools/look, while the saved run waited for a reply"


async def test_the_verdict_shows_both_requests_and_the_source_location(snapshot: Snapshot) -> None:
    verdict = await replay(snapshot[1], changed(system="Use the tools b, a."))
    assert "tools a, b" in verdict.then.body
    assert "tools b, a" in verdict.now.body
    assert "loops.py" in verdict.where
    assert "PYTHONHASHSEED" in str(verdict)
    assert "PYTHONHASHSEED" not in str(await replay(snapshot[1], changed(system="Be brief.")))


async def test_a_loop_that_raises_is_reported_with_its_error_and_location(
    snapshot: Snapshot,
) -> None:
    folder, history, reports = snapshot
    verdict = await replay(history, changed(act=bug_in_turn_2))
    assert (verdict.outcome, verdict.detail, verdict.turn) == ("raises", "KeyError: 2", 2)
    assert verdict.where.endswith("in bug_in_turn_2")
    assert await loops.restored(changed(act=bug_in_turn_2), folder, reports) is None
    leaving = await replay(history, changed(turns=lambda _: sys.exit(3)))
    assert (leaving.outcome, leaving.detail) == ("raises", "SystemExit: 3")


async def test_a_loop_that_swallows_the_divergence_is_stopped_at_once(snapshot: Snapshot) -> None:
    verdict = await replay(snapshot[1], changed(think=retrying_for_ever), limit_s=600)
    assert verdict.outcome == "diverges"


async def test_a_finished_rollout_is_replayed_to_its_end(finished: History) -> None:
    async def graded_and_halved(_: Agent, http: Any, counts: list[int]) -> Any:
        loops.grade(counts)
        await asyncio.sleep(3600)
        await asyncio.to_thread(time.sleep, 3600)
        return {"reward": reward}

    GRADED.clear()
    reward = finished.result["reward"] / 2
    assert (await replay(finished, Agent())).outcome == "same_result"
    verdict = await replay(finished, changed(end=graded_and_halved))
    assert (verdict.outcome, verdict.cause) == ("other_result", "another result, at reward")
    assert verdict.detail == f"result['reward'] is {reward}, not {finished.result['reward']}"
    assert GRADED == []


async def test_a_rollout_that_failed_may_fail_again(tmp_path: Path) -> None:
    failed = await loops.finished(changed(act=bug_in_turn_2), tmp_path)
    assert (await replay(failed, changed(act=bug_in_turn_2))).outcome == "same_result"
    verdict = await replay(failed, Agent())
    assert verdict.cause == "an extra call at the end: POST tools/add"
    assert (verdict.then.body, verdict.kept_turns) == ("KeyError: 2", None)


async def test_no_step_runs_at_or_after_the_end_of_the_journal(snapshot: Snapshot) -> None:
    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> None:
        try:
            loops.grade([1])
        finally:
            with contextlib.suppress(BaseException):
                await asyncio.sleep(0.001)
            await loops.note(0)

    history = snapshot[1]
    begun = evolve(history, journal=evolve(history.journal, entries=(), events=(), reads={}))
    GRADED.clear()
    assert (await replay(begun, loop)).outcome == "goes_on"
    assert (await replay(history, loop)).outcome == "diverges"
    assert GRADED == []


@pytest.mark.parametrize("way", ["httpx", "asyncio", "thread", "process"])
async def test_unrepeatable_side_effects_are_reported_and_not_performed(
    snapshot: Snapshot, listener: socket.socket, tmp_path: Path, way: str
) -> None:
    host, port = listener.getsockname()

    def connect() -> None:
        with socket.socket() as own:
            own.connect((host, port))

    async def act(*_: Any) -> None:
        if way == "httpx":
            async with httpx.AsyncClient(verify=False, trust_env=False) as own:
                await own.get(f"http://{host}:{port}/")
        elif way == "asyncio":
            await asyncio.open_connection(host, port)
        elif way == "thread":
            await asyncio.to_thread(connect)
        else:
            await asyncio.create_subprocess_exec("touch", tmp_path / "done")

    verdict = await replay(snapshot[1], changed(act=act))
    assert (verdict.outcome, verdict.turn) == ("unrepeatable", 1)
    assert "test_replay.py" in verdict.where
    assert not (tmp_path / "done").exists()
    with pytest.raises(BlockingIOError):
        listener.accept()


@pytest.mark.parametrize("way", ["spins", "blocks", "waits"])
async def test_a_loop_that_never_ends_gets_a_verdict(finished: History, way: str) -> None:
    async def end(_: Agent, http: Any, counts: list[int]) -> None:
        loops.grade(counts)
        while way == "spins":
            pass
        if way == "blocks":
            threading.Event().wait()
        await asyncio.Event().wait()

    verdict = await replay(finished, changed(end=end), limit_s=2)
    assert verdict.outcome == "timed_out"
    assert verdict.where.endswith("in end")


async def test_replay_takes_the_loop_and_the_addresses_from_an_agent_server(
    snapshot: Snapshot,
) -> None:
    async def act(_: Agent, http: Any, turn: int) -> None:
        await asyncio.gather(*(http.post("http://moved:9/add", json={"n": n}) for n in (1, 2)))

    folder, history, _ = snapshot
    servers = {"policy": "http://model:9", "tools": "http://moved:9"}
    server = AgentServer("agent", changed(act=act), servers, folder, None)
    assert await replay(history, server)
    assert await replay(history, server.app)
    assert "no server 'moved'" in (await replay(history, changed(act=act))).detail


async def test_a_history_that_cannot_be_replayed_gets_a_falsy_skipped_verdict(
    snapshot: Snapshot,
) -> None:
    history = snapshot[1]
    first, *rest = history.journal.entries
    damaged = evolve(history.journal, entries=(evolve(first, request=(9, 0, 5)), *rest))
    for journal, reason in [
        (History(rollout_id="p0_g0").journal, "no journal"),
        (evolve(history.journal, task=""), "no task was recorded"),
        (damaged, "the journal is damaged"),
    ]:
        verdict = await replay(evolve(history, journal=journal), Agent())
        assert (bool(verdict), verdict.outcome, verdict.cause) == (False, "skipped", reason)
        assert verdict.hint


@pytest.mark.parametrize("wrong", ["agent:play", Agent, loops.add_in_thread])
async def test_an_argument_that_is_not_an_agent_loop_is_rejected(
    snapshot: Snapshot, wrong: Any
) -> None:
    with pytest.raises(TypeError, match="async def loop"):
        await replay(snapshot[1], wrong)


async def test_a_rollout_that_would_run_again_is_checked_up_to_its_process(tmp_path: Path) -> None:
    async def act(*_: Any) -> None:
        await (await asyncio.create_subprocess_exec("touch", tmp_path / "done")).wait()

    history = await loops.finished(changed(act=act), tmp_path)
    (tmp_path / "done").unlink()
    assert (await replay(history, changed(act=act))).outcome == "skipped"
    assert (await replay(history, changed(act=act, system="Another."))).outcome == "diverges"
    assert not (tmp_path / "done").exists()


async def test_a_loop_with_files_and_blocking_commands_is_checked_to_its_end(
    tmp_path: Path,
) -> None:
    def write() -> None:
        (tmp_path / "log").write_text("done")

    async def saved(*_: Any) -> None:
        write()

    async def now(*_: Any) -> None:
        write()
        os.system("true")  # noqa: ASYNC221  A journal of release 0.2.0 has no note of this.

    history = await loops.finished(changed(act=saved), tmp_path)
    assert (await replay(history, changed(act=now))).outcome == "same_result"
