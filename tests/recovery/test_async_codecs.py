"""An async codec saves and restores sessions as a blocking one does."""

import asyncio

import pytest

from quiesce.checks.in_process import started
from quiesce.fsm.running.timing import now_s
from quiesce.servers.resource import codec_queue
from tests.gym_world import AsyncCounter
from tests.harness.job import MODEL_S
from tests.harness.resource import ResourceHarness
from tests.recovery.job import ROLLOUTS, TURNS, RecoveryJob, simulated


def job_with(root, takes_s=MODEL_S / 10, **methods):
    return RecoveryJob(
        root, environment=type("Tool", (AsyncCounter,), {"takes_s": takes_s} | methods)
    )


async def lose(job, what):
    if what in ("job", "trainer"):
        await job.crash(servers_too=what == "job")
    else:
        job.replace(what)


async def fail(*_):
    raise RuntimeError("The service is gone.")


async def cancel(*_):
    raise asyncio.CancelledError


async def hang(*_):
    await asyncio.Event().wait()


@pytest.mark.sampled(8)
@pytest.mark.parametrize("what", ["job", "trainer", "tools", "agent"])
@pytest.mark.parametrize("takes_turns", [0.1, 0.7, 3])
@pytest.mark.parametrize("save_after", [2, 5])
@simulated
async def test_no_call_is_lost_or_applied_twice(root, what, takes_turns, save_after):
    job = job_with(root, takes_turns * MODEL_S)
    await job.begin(save_after=save_after, then=0)
    await lose(job, what)
    await job.finish()


@simulated
async def test_exported_calls_are_not_resent_even_after_a_second_crash(root):
    job = job_with(root)
    await job.begin(save_after=3, then=-0.5)
    await job.crash()
    await job.save()
    await job.crash()
    await job.finish()
    assert len(job.effects) == ROLLOUTS * TURNS


@simulated
async def test_sessions_are_exported_side_by_side(root):
    job = job_with(root, MODEL_S / 2)
    began_s = now_s()
    await job.begin()
    await job.finish()
    assert now_s() - began_s < 2 * TURNS * MODEL_S  # One at a time would take over 3 a turn.


@pytest.mark.parametrize("what", ["job", "tools"])
@pytest.mark.parametrize("method", ["export_session", "import_session"])
@pytest.mark.parametrize("fault", [fail, cancel, hang])
@simulated
async def test_a_failing_codec_changes_no_result(root, monkeypatch, what, method, fault):
    monkeypatch.setattr(codec_queue, "TIMEOUT_S", MODEL_S)
    job = job_with(root, **{method: fault})
    await job.begin(save_after=3)
    await lose(job, what)
    assert [result["counts"] for result in await job.results()] == [[1, 3, 6, 10, 15]] * ROLLOUTS
    assert bool(job.start_overs()) == ((what, method) == ("job", "import_session"))


@simulated
async def test_the_app_gets_no_call_while_an_old_session_cannot_be_dropped(root):
    tool = AsyncCounter()
    tool.drop_session = fail
    with pytest.raises(RuntimeError, match="gone"):
        await ResourceHarness(root, tool).call("first")
    assert tool.applied == []


@pytest.mark.parametrize("has_lifespan", [True, False])
@simulated
async def test_a_shutdown_waits_for_the_drops(root, has_lifespan):
    tools = ResourceHarness(root, AsyncCounter())
    await tools.call("first")
    if not has_lifespan:
        tools.server.inner = fail
    async with started(tools.server.app):
        tools.server.activate(2)
    assert tools.tool.counts == {}


def test_shared_state_is_refused(tmp_path):
    with pytest.raises(ValueError, match="async codec"):
        ResourceHarness(tmp_path, AsyncCounter(), isolation="shared")
