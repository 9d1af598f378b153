"""Whole jobs in simulated processes, with what `make test-http-faults` does at every call: one call
of each kind here, and what it does not try."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from typing import Any

import httpx
import pytest

from quiesce._query.inspection import show, verify
from quiesce.fsm.ports.outcome import RestoreFailed, Saved
from quiesce.fsm.tables import hold
from quiesce.participants.data_plane.plane import CAPTURE
from tests.harness.job import MODEL_S, TURNS, TWO_ACTORS, InProcessJob, ask
from tests.harness.network import Call
from tests.harness.processes import run
from tests.http_faults import scenarios
from tests.http_faults.__main__ import once
from tests.http_faults.faults import FAULTS


@pytest.mark.sampled(5)
@pytest.mark.parametrize(("number", "kind"), [*enumerate(FAULTS)])
def test_a_call_goes_wrong(number: int, kind: str) -> None:
    scenario = ("save", "restore")[number % 2]
    assert once(scenario, kind, at=number // 2 + 5) is not None


def test_a_restore_waits_for_no_model_call(tmp_path: Path) -> None:
    async def main() -> None:
        job = InProcessJob(tmp_path / "root")
        first = await scenarios.busy(job)
        assert isinstance(await first.does(first.engine.save()), Saved)
        await asyncio.sleep(1.0)
        first.process.kill()  # the model has just been asked
        began_s = asyncio.get_running_loop().time()
        await job.start_trainer().restore()
        assert asyncio.get_running_loop().time() - began_s < MODEL_S / 2
        await scenarios.finish(job)

    run(main(), seed=1)


def test_an_agent_server_comes_back_empty_in_the_second_turn(tmp_path: Path) -> None:
    """It asks for a reply that the policy server no longer has: those rollouts start over."""

    async def main() -> None:
        job = InProcessJob(tmp_path / "root")
        await scenarios.busy(job)
        await asyncio.sleep(MODEL_S)
        killed = scenarios.Hit(
            "server killed", Call(0, "trainer", "agent.0", "/run"), job.phase("agent.0")
        )
        job.network.hosts["agent.0"].process.kill()
        job.start_server("agent.0")
        await scenarios.finish(job, killed)

    run(main(), seed=1)


class Talking(InProcessJob):
    """Of its four rollouts those of prompt 0 use the tool once, and then talk to their model only;
    the others never use it."""

    tasks, ahead = ({"say": "0", "tool": True}, {"say": "1"}), 2

    @staticmethod
    async def loop(
        task: dict[str, Any], http: httpx.AsyncClient, policy: str, tools: str
    ) -> dict[str, Any]:
        for turn in range(TURNS):
            asked = {"messages": [{"role": "user", "content": f"{task['say']} {turn}"}]}
            await ask(http, f"http://{policy}/v1/chat/completions", asked)
            if "tool" in task and not turn:
                await ask(http, f"http://{tools}/add", {"n": 1})
        return {"reward": 1.0}


@pytest.mark.parametrize("server", ["tools", "policy"])
def test_a_server_that_was_started_anew_costs_nobody_the_snapshot(
    tmp_path: Path, server: str
) -> None:
    """L13: their sessions are gone, and they may never ask for them again."""

    async def main() -> None:
        job = Talking(tmp_path / "root")
        first = await scenarios.busy(job)
        await asyncio.sleep(3.0)  # the first turn is over, the second is under way
        job.network.hosts[server].process.kill()
        job.start_server(server)
        outcome = await first.does(first.engine.save())
        assert isinstance(outcome, Saved), outcome
        lacking = {"p0_g0", "p0_g1"} if server == "tools" else set()  # Ledgers are back by now.
        assert (outcome.left_out, {*outcome.facts["gym"].get("recover", ())}) == ({}, lacking)
        verify(job.root / outcome.snapshot)
        first.process.kill()
        second = job.start_trainer()
        restored = await second.restore()
        assert restored is not None
        assert len(restored.facts["controller"]["continued"]) == 4
        await second.does(second.working)
        assert len(await second.rows()) == 4

    run(main(), seed=1)


@pytest.mark.parametrize("call", [3, 5], ids=["tools", "policy"])
def test_a_server_that_dies_before_it_is_held_costs_nobody_else_the_snapshot(call: int) -> None:
    """The call that finds it dead is repeated until it is back, and knows nothing."""
    hit = once("save", "server killed", at=call)
    assert hit is not None
    assert (hit.phase, hit.became) == (hold.OPEN, scenarios.SAVED)


def test_a_rollout_whose_capture_row_is_gone_costs_nobody_else_the_snapshot(
    tmp_path: Path,
) -> None:
    """S13: what the data plane says of it reaches every server at the restore."""

    async def main() -> None:
        job = InProcessJob(tmp_path / "root")
        first = await scenarios.busy(job)
        await asyncio.sleep(MODEL_S)
        await first.plane.clear(CAPTURE, ["p0_g1/call-1"])
        outcome = await first.does(first.engine.save())
        assert isinstance(outcome, Saved), outcome
        assert outcome.left_out == {"p0_g1": "row_missing"}
        verify(job.root / outcome.snapshot)
        assert show(job.root / outcome.snapshot)["starts_over"] == outcome.left_out
        first.process.kill()
        second = job.start_trainer()
        restored = await second.restore()
        assert restored is not None
        assert restored.facts["controller"]["started_over"] == outcome.left_out
        await scenarios.finish(job, scenarios.Hit("server killed", Call(0, "", "", ""), ""))

    run(main(), seed=1)


@pytest.mark.parametrize("server", ["agent.0", "tools"])
def test_it_is_said_which_server_was_started_anew(
    server: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        job = InProcessJob(tmp_path / "root")
        await scenarios.busy(job)
        await asyncio.sleep(MODEL_S)
        job.network.hosts[server].process.kill()
        job.start_server(server)
        await asyncio.sleep(MODEL_S)

    caplog.set_level("INFO", "quiesce")
    run(main(), seed=1)
    assert f"{server} has restarted" in caplog.text
    assert "p0_g0 is resubmitted to agent.0" in caplog.text


def test_two_controllers_on_one_root(tmp_path: Path) -> None:
    async def main() -> None:
        job = InProcessJob(tmp_path / "root")
        first = await scenarios.busy(job)
        with pytest.raises(OSError, match="a root has one writer"):
            await job.start_trainer().restore()
        job.trainer = first
        assert isinstance(await first.does(first.engine.save()), Saved)
        await scenarios.finish(job)

    run(main(), seed=1)


def test_two_controllers_on_a_root_and_its_copy(tmp_path: Path) -> None:
    """W41: the trainer on the copy is stopped at its start, and the other one is undisturbed."""

    async def main() -> None:
        job = InProcessJob(tmp_path / "root")
        first = await scenarios.busy(job)
        assert isinstance(await first.does(first.engine.save()), Saved)
        shutil.copytree(job.root, tmp_path / "copy")
        second = job.start_trainer(tmp_path / "copy")
        with pytest.raises(RestoreFailed, match="is an older copy"):
            await second.restore()
        second.process.kill()
        job.trainer = first
        assert job.held() == []
        assert isinstance(await first.does(first.engine.save()), Saved)
        await scenarios.finish(job)

    run(main(), seed=1)


@pytest.mark.parametrize("kind", ["reply lost", "server killed", "trainer stopped", "garbled"])
def test_several_actors(tmp_path: Path, kind: str) -> None:
    async def main() -> None:
        hit = await scenarios.save(tmp_path / "root", kind, 17, TWO_ACTORS)
        assert hit is not None

    run(main(), seed=1)
