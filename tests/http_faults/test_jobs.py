"""Complete jobs in simulated processes. Each fault that `make test-http-faults` injects at every
call is injected here at one call. The other tests cover cases that it does not try."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from typing import Any

import httpx
import pytest

from quiesce.fsm.ports.outcome import RestoreFailed, Saved
from quiesce.fsm.tables import hold
from quiesce.participants.data_plane.plane import CAPTURE
from quiesce.query.inspection import show, verify
from tests.harness.job import MODEL_S, TURNS, TWO_ACTORS, InProcessJob, ask
from tests.harness.network import Call
from tests.harness.processes import run
from tests.http_faults import scenarios
from tests.http_faults.__main__ import once
from tests.http_faults.faults import FAULTS


@pytest.mark.sampled(5)
@pytest.mark.parametrize(("number", "kind"), [*enumerate(FAULTS)])
def test_the_job_survives_each_kind_of_http_fault(number: int, kind: str) -> None:
    scenario = ("save", "restore")[number % 2]
    assert once(scenario, kind, at=number // 2 + 5) is not None


def test_a_restore_does_not_wait_for_model_calls(tmp_path: Path) -> None:
    async def main() -> None:
        job = InProcessJob(tmp_path / "root")
        first = await scenarios.busy(job)
        assert isinstance(await first.does(first.engine.save()), Saved)
        await asyncio.sleep(1.0)
        first.process.kill()  # A request has just been sent to the model.
        began_s = asyncio.get_running_loop().time()
        await job.start_trainer().restore()
        assert asyncio.get_running_loop().time() - began_s < MODEL_S / 2
        await scenarios.finish(job)

    run(main(), seed=1)


def test_the_job_finishes_when_an_agent_server_restarts_in_the_second_turn(tmp_path: Path) -> None:
    """It requests a reply that the policy server no longer has, so its rollouts may start over."""

    async def main() -> None:
        job = InProcessJob(tmp_path / "root")
        await scenarios.busy(job)
        await asyncio.sleep(MODEL_S)
        killed = scenarios.Hit(
            "server killed", Call(0, "trainer", "agent.0", "/run"), job.phase("agent.0")
        )
        job.replace("agent.0")
        await scenarios.finish(job, killed)

    run(main(), seed=1)


async def use_tool_at_most_once(task: dict[str, Any], http: httpx.AsyncClient) -> dict[str, Any]:
    for turn in range(TURNS):
        asked = {"messages": [{"role": "user", "content": f"{task['say']} {turn}"}]}
        await ask(http, "http://policy/v1/chat/completions", asked)
        if "tool" in task and not turn:
            await ask(http, "http://tools/add", {"n": 1})
    return {"reward": 1.0}


@pytest.mark.parametrize("server", ["tools", "policy"])
def test_a_restarted_server_leaves_no_rollout_out_of_the_snapshot(
    tmp_path: Path, server: str
) -> None:
    """The rollouts' sessions are gone, and the rollouts might never use them again."""

    async def main() -> None:
        tasks = {"say": "0", "tool": True}, {"say": "1"}
        job = InProcessJob(tmp_path / "root", loop=use_tool_at_most_once, tasks=tasks, ahead=2)
        first = await scenarios.busy(job)
        await asyncio.sleep(3.0)  # The first turn is over, and the second is in flight.
        job.replace(server)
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
def test_a_save_succeeds_when_a_server_dies_before_it_is_held(call: int) -> None:
    """The call that finds the server dead is retried until the server is back, with no state."""
    hit = once("save", "server killed", at=call)
    assert hit is not None
    assert (hit.phase, hit.became) == (hold.OPEN, scenarios.SAVED)


def test_only_the_rollout_with_a_missing_capture_row_is_left_out(
    tmp_path: Path,
) -> None:
    """The data plane's report of the missing row reaches every server in the restore (S13)."""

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
def test_the_log_names_the_server_that_restarted(
    server: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        job = InProcessJob(tmp_path / "root")
        await scenarios.busy(job)
        await asyncio.sleep(MODEL_S)
        job.replace(server)
        await asyncio.sleep(MODEL_S)

    caplog.set_level("INFO", "quiesce")
    run(main(), seed=1)
    assert f"{server} has restarted" in caplog.text
    assert "p0_g0 is resubmitted to agent.0" in caplog.text


def test_a_second_controller_on_the_same_root_is_refused(tmp_path: Path) -> None:
    async def main() -> None:
        job = InProcessJob(tmp_path / "root")
        first = await scenarios.busy(job)
        with pytest.raises(OSError, match="only one job at a time"):
            await job.start_trainer().restore()
        job.trainer = first
        assert isinstance(await first.does(first.engine.save()), Saved)
        await scenarios.finish(job)

    run(main(), seed=1)


def test_a_second_controller_on_a_copy_of_the_root_is_refused(tmp_path: Path) -> None:
    """The trainer on the copy is stopped at startup, and the other one is undisturbed (W41)."""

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
def test_a_job_with_several_coordinators_survives_a_fault_in_a_save(
    tmp_path: Path, kind: str
) -> None:
    async def main() -> None:
        hit = await scenarios.save(tmp_path / "root", kind, 17, TWO_ACTORS)
        assert hit is not None

    run(main(), seed=1)
