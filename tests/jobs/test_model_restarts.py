"""Jobs with default settings, whose model servers are killed and come back with old weights."""

import asyncio
import contextlib
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from quiesce import BlockingJob, Job, SetupError
from quiesce.jobs.lifecycle import weights
from tests.jobs import weights_server
from tests.jobs.model import until, wait_until
from tests.jobs.support import descendants

pytestmark = pytest.mark.sampled(10)

STEP = 5  # of the checkpoint that each job starts from


@pytest.fixture
def server():
    with weights_server.running() as running:
        yield running


@pytest.fixture
def replica():
    with weights_server.running() as running:
        yield running


@pytest.fixture(autouse=True)
def _little_patience(monkeypatch):
    monkeypatch.setattr(weights, "PATIENCE_S", 0.0)


def job_on(folder, *servers, kind=BlockingJob, **options):
    urls = [server.url for server in servers]
    return kind(folder, agent=weights_server.agent, model=urls, step=STEP, **options)


def tasks(server, count=1):
    return [{"url": server.url, "number": number} for number in range(count)]


def tokens(groups):
    """Return the weights that have sampled each token, with its label."""
    rollouts = [rollout for group in groups for rollout in group]
    assert [rollout.reward for rollout in rollouts] == [1.0] * len(rollouts)
    sequences = (sequence for rollout in rollouts for sequence in rollout.trajectories)
    pairs = (zip(it.completion_ids, it.policy_versions, strict=True) for it in sequences)
    return {pair for of_sequence in pairs for pair in of_sequence}


def has_noticed(job):
    job = job if isinstance(job, Job) else job._job
    return bool(job._running.weights._report.outdated)


def restart(job, server):
    """Restart a server while no call is sent. Like a real one, it is down for long enough."""
    server.kill()
    wait_until(lambda: has_noticed(job))
    server.start()


class Push:
    """A trainer's function that loads weights, and records the thread of each call."""

    def __init__(self, version, *servers):
        self.version = version
        self.servers = servers
        self.threads = []

    def __call__(self):
        self.threads.append(threading.get_ident())
        for server in self.servers:
            server.load(self.version)


# -- with the function ----------------------------------------------------------------------------


def test_a_restarted_server_gets_the_weights_again_from_the_trainers_thread(tmp_path, server):
    push = Push(STEP, server)
    with job_on(tmp_path, server, workers=2) as job:
        assert job.new_weights(push).lost is None
        restart(job, server)
        assert tokens(job.play(STEP + 1, tasks(server, 4))) == {(STEP, STEP)}
    assert push.threads == [threading.get_ident()] * 2


async def test_a_step_waits_for_a_server_that_dies_in_its_middle(tmp_path, server):
    async def push():
        await asyncio.to_thread(server.load, STEP)

    async with job_on(tmp_path, server, kind=Job) as job:
        await job.new_weights(lambda: push())
        server.set(stalls_after=1)
        playing = asyncio.create_task(job.play(STEP + 1, tasks(server)))
        await until(lambda: server.get("chats") > 1)
        await asyncio.to_thread(restart, job, server)
        assert tokens(await playing) == {(STEP, STEP)}


def test_a_stream_continues_on_a_restarted_server(tmp_path, server):
    with job_on(tmp_path, server, tasks=tasks(server, 6)) as job:
        job.new_weights(Push(STEP, server))
        for groups in job.stream(2, max_staleness=0):
            assert tokens(groups) == {(job.step - 1, job.step - 1)}
            if job.step == STEP + 1:
                restart(job, server)
            job.new_weights(Push(job.step, server))
        assert job.step == STEP + 3


def test_the_function_is_not_called_after_a_step_has_been_returned(tmp_path, server):
    push = Push(STEP, server)
    with job_on(tmp_path, server) as job:
        job.new_weights(push)
        job.play(STEP + 1, tasks(server))
        push.version = STEP + 1  # Training changes the weights in place.
        restart(job, server)
        with pytest.raises(SetupError) as raised:
            job.evaluate(tasks(server))
        assert (raised.value.code, len(push.threads)) == ("no_model_server", 1)
        job.new_weights(push)
        assert tokens(job.evaluate(tasks(server))) == {(STEP + 1, STEP + 1)}


def test_the_function_of_an_older_step_is_not_called_again(tmp_path, server):
    push = Push(STEP, server)
    with job_on(tmp_path, server) as job:
        job.play(STEP + 1, tasks(server))
        job.new_weights(push, step=STEP)
        restart(job, server)
        with pytest.raises(SetupError):
            job.play(STEP + 2, tasks(server))
    assert len(push.threads) == 1


def test_an_evaluation_in_the_background_waits_for_the_update_that_is_due(tmp_path, server):
    with job_on(tmp_path, server) as job, ThreadPoolExecutor() as pool:
        job.new_weights(Push(STEP, server))
        job.play(STEP + 1, tasks(server))
        restart(job, server)
        evaluation = pool.submit(job.evaluate, tasks(server))
        wait_until(lambda: job._job._running.weights._report.is_blocked)
        with pytest.raises(TimeoutError):
            evaluation.result(2 * weights.CHECK_EVERY_S)
        job.new_weights(Push(STEP + 1, server))
        assert tokens(evaluation.result()) == {(STEP + 1, STEP + 1)}


def test_a_push_waits_for_a_server_that_is_down(tmp_path, server, caplog):
    with job_on(tmp_path, server) as job, ThreadPoolExecutor() as pool:
        job.new_weights(Push(STEP, server))
        job.play(STEP + 1, tasks(server))
        server.kill()
        with pytest.raises(httpx.ConnectError):
            job.new_weights(Push(STEP + 1, server), timeout_s=5)
        caplog.clear()
        pool.submit(lambda: (wait_until(lambda: "is repeated" in caplog.text), server.start()))
        job.new_weights(Push(STEP + 1, server))
        assert tokens(job.play(STEP + 2, tasks(server))) == {(STEP + 1, STEP + 1)}


def test_the_first_push_waits_for_a_server_that_is_down_too(tmp_path, server, caplog):
    with job_on(tmp_path, server) as job, ThreadPoolExecutor() as pool:
        server.kill()
        pool.submit(lambda: (wait_until(lambda: "is repeated" in caplog.text), server.start()))
        job.new_weights(Push(STEP, server))
        assert tokens(job.play(STEP + 1, tasks(server))) == {(STEP, STEP)}


def test_a_first_push_that_waits_in_vain_names_the_server(tmp_path, server):
    with job_on(tmp_path, server) as job:
        server.kill()
        with pytest.raises(httpx.ConnectError, match=f"waited in vain for .*{server.url}"):
            job.new_weights(Push(STEP, server), timeout_s=2)


def test_an_error_of_a_repeated_push_reaches_the_trainer_and_no_call_follows(tmp_path, server):
    errors = []

    def push():
        if errors:
            raise errors.pop()
        server.load(STEP)

    with job_on(tmp_path, server) as job:
        job.new_weights(push)
        restart(job, server)
        errors.append(TimeoutError("the broadcast hangs"))
        with pytest.raises(TimeoutError, match="broadcast"):
            job.play(STEP + 1, tasks(server))
        assert server.get("chats") == 0
        assert tokens(job.play(STEP + 1, tasks(server))) == {(STEP, STEP)}


def test_new_weights_takes_a_function_and_not_its_result(tmp_path, server):
    with pytest.raises(ValueError, match="takes a function"):
        job_on(tmp_path, server, kind=Job).new_weights({"layer": 1})


# -- with a block ---------------------------------------------------------------------------------


@pytest.mark.parametrize("is_back", [True, False])
def test_a_step_without_a_server_raises_and_continues_after_an_update(tmp_path, server, is_back):
    with job_on(tmp_path, server) as job:
        with job.new_weights():
            server.load(STEP)
        restart(job, server) if is_back else server.kill()
        with pytest.raises(SetupError, match=r"new_weights\(lambda") as raised:
            job.play(STEP + 1, tasks(server))
        assert (raised.value.code, server.url in str(raised.value)) == ("no_model_server", True)
        if not is_back:
            server.start()
        assert server.get("chats") == 0
        with job.new_weights():
            server.load(STEP)
        assert tokens(job.play(STEP + 1, tasks(server))) == {(STEP, STEP)}


def test_a_block_may_load_the_weights_by_restarting_the_server(tmp_path, server):
    with job_on(tmp_path, server) as job:
        with job.new_weights():
            server.load(STEP)
        with job.new_weights():
            restart(job, server)
            server.load(STEP)
        assert tokens(job.play(STEP + 1, tasks(server))) == {(STEP, STEP)}


def test_a_new_policy_server_learns_which_model_server_has_restarted(tmp_path, server):
    def policy_servers():
        return {pid for pid, name in descendants(os.getpid()).items() if "policy" in name}

    with job_on(tmp_path, server) as job:
        with job.new_weights():
            server.load(STEP)
        restart(job, server)
        [pid] = policy_servers()
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: policy_servers() - {pid})
        with pytest.raises(SetupError):
            job.play(STEP + 1, tasks(server))
    assert server.get("chats") == 0


# -- replicas -------------------------------------------------------------------------------------


def test_a_restarted_replica_gets_no_calls_until_the_next_update(tmp_path, server, replica):
    with job_on(tmp_path, server, replica) as job:
        with job.new_weights():
            Push(STEP, server, replica)()
        restart(job, server)
        assert tokens(job.play(STEP + 1, tasks(server, 16))) == {(STEP, STEP)}
        assert server.get("chats") == 0
        with job.new_weights():
            Push(STEP + 1, server, replica)()
        assert tokens(job.play(STEP + 2, tasks(server, 16))) == {(STEP + 1, STEP + 1)}
        assert server.get("chats") > 0


def test_a_replica_that_was_down_during_an_update_is_brought_up_to_date(tmp_path, server, replica):
    def push():
        for one in (server, replica):
            with contextlib.suppress(httpx.ConnectError):
                one.load(STEP)

    with job_on(tmp_path, server, replica) as job:
        replica.kill()
        job.new_weights(push)
        replica.start()
        server.kill()
        assert tokens(job.play(STEP + 1, tasks(server, 8))) == {(STEP, STEP)}


# -- what counts as a restart ---------------------------------------------------------------------


def test_a_dropped_connection_is_no_restart(tmp_path, server):
    with job_on(tmp_path, server) as job:
        with job.new_weights():
            server.load(STEP)
        server.set(drops=5)
        assert tokens(job.play(STEP + 1, tasks(server))) == {(STEP, STEP)}


def test_a_server_may_be_down_before_the_first_push(tmp_path, server, capfd):
    server.kill()
    job = BlockingJob(tmp_path, agent=weights_server.agent, model=server.url)
    with job, ThreadPoolExecutor() as pool:
        playing = pool.submit(job.play, 1, tasks(server))
        wait_until(lambda: "Calls wait" in capfd.readouterr().err)
        server.start()
        assert tokens(playing.result()) == {(0, 0)}


@pytest.mark.parametrize("reverted", [0, STEP - 1], ids=["default", "older"])
def test_a_server_that_reports_another_version_has_restarted(tmp_path, server, reverted):
    push = Push(STEP, server)
    server.set(reports=True)
    with job_on(tmp_path, server) as job:
        job.new_weights(push)
        job.evaluate(tasks(server))
        server.set(weights=reverted)  # Behind a proxy, a restart refuses no connection.
        assert tokens(job.play(STEP + 1, tasks(server, 4))) == {(STEP, STEP)}
    assert len(push.threads) == 2


@pytest.mark.parametrize("reverted", [0, STEP - 1])
def test_a_version_need_not_be_a_number_to_show_a_restart(tmp_path, server, reverted):
    server.set(reports=True, prefix="step-")
    with job_on(tmp_path, server) as job:
        job.new_weights(Push(STEP, server))
        job.evaluate(tasks(server))
        server.set(weights=reverted)
        assert tokens(job.play(STEP + 1, tasks(server))) == {(STEP, STEP)}
        push = Push(STEP + 1, server)
        job.new_weights(push)
        assert tokens(job.play(STEP + 2, tasks(server))) == {(STEP + 1, STEP + 1)}
    assert len(push.threads) == 1


def test_a_trainer_may_number_its_pushes_itself(tmp_path, server):
    server.set(reports=True)
    with job_on(tmp_path, server) as job:
        with job.new_weights():
            server.load(STEP + 1)
        assert tokens(job.play(STEP + 1, tasks(server))) == {(STEP + 1, STEP + 1)}


def test_a_push_that_does_not_help_is_not_repeated_forever(tmp_path, server, monkeypatch):
    monkeypatch.setattr(weights, "MAX_FUTILE_PUSHES", 1)
    push = Push(STEP - 1, server)
    server.set(reports=True)
    with job_on(tmp_path, server) as job:
        job.new_weights(push)
        with pytest.raises(SetupError) as raised:
            job.play(STEP + 1, tasks(server))
    assert (raised.value.code, len(push.threads)) == ("no_model_server", 2)


# -- the prefix cache -----------------------------------------------------------------------------


def test_a_busy_cache_is_reset_before_rollouts_continue(tmp_path, server):
    server.set(busy=4)
    with job_on(tmp_path, server) as job:
        job.new_weights(Push(STEP, server))
        assert tokens(job.play(STEP + 1, tasks(server))) == {(STEP, STEP)}


def test_a_cache_that_stays_stale_raises_and_serves_no_call(tmp_path, server):
    server.set(busy=10_000)
    with job_on(tmp_path, server, config={"lease_s": 30}) as job:
        with pytest.raises(SetupError) as raised:
            job.new_weights(Push(STEP, server))
        assert raised.value.code == "cache_stale"
        with pytest.raises(SetupError):
            job.play(STEP + 1, tasks(server))
        assert server.get("chats") == 0
        server.set(busy=0)
        job.new_weights(Push(STEP, server))
        assert tokens(job.play(STEP + 1, tasks(server))) == {(STEP, STEP)}
