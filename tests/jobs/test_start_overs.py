"""A group whose restore may be wrong starts over, with its seeds and its logged replies."""

import asyncio
import contextlib
import logging
import os
import signal
import socket
from functools import partial

import httpx
import pytest

import quiesce
from quiesce.jobs.playing.controllers import JobController
from quiesce.participants.gym.protocol import wire
from quiesce.servers.runs import journal_log
from quiesce.storage.journal.journal import Journal
from quiesce.storage.journal.values import task_digest
from quiesce.storage.upgrade.records import DOUBT_MARKS
from tests.jobs import agents, start_over_agents
from tests.jobs.crashing import RESULTS, TASKS, continued, crash, job_in, playing, results
from tests.jobs.model import until
from tests.jobs.run_folder import Folder
from tests.jobs.start_over_agents import BUSY_S, JUDGE, SIZE
from tests.jobs.support import descendants

pytestmark = pytest.mark.sampled(8)


def controller_of(job):
    return job._running.source.rl


# -- the marks of earlier releases -----------------------------------------------------------------


@contextlib.contextmanager
def marking_rows(monkeypatch, mark, rollouts=lambda name: name == "p0_g0"):
    """Store rows with a wrong reward and a mark, as an earlier release could."""
    usual = JobController._extra_columns

    def columns(self, entry, reply):
        wrong = {f"{mark}_at": [3], "reward": -1.0} if rollouts(entry.rollout_id) else {}
        return {**usual(self, entry, reply), **wrong}

    with monkeypatch.context() as patch:
        patch.setattr(JobController, "_extra_columns", columns)
        yield


def assert_right(groups):
    assert results(groups) == RESULTS
    rollouts = [one for group in groups for one in group]
    assert [one.reward for one in rollouts] == [one["reward"] for it in RESULTS for one in it]
    tokens = [bytes(one.row["token_ids"]).decode() for one in rollouts]
    assert tokens == ["".join(one["said"][1::2]) for group in RESULTS for one in group]
    assert not any(one.doubtful for one in rollouts)


@pytest.mark.parametrize(("mark", "idle_starts"), list(zip(DOUBT_MARKS, [0, 1, 2], strict=True)))
async def test_an_untrained_doubtful_row_starts_over_with_its_replies(
    model, tmp_path, monkeypatch, mark, idle_starts
):
    with marking_rows(monkeypatch, mark):
        async with job_in(tmp_path, model) as job:
            assert (await job.play(1, TASKS))[0][0].doubtful
    for _ in range(idle_starts):
        async with job_in(tmp_path, model):
            pass
    async with job_in(tmp_path, model) as job:
        assert_right(await job.play(1, TASKS))
        assert (job.costs["start_overs"], job.costs["turns_redone"]) == (2, 0)
    assert model.repeated == set()


async def test_a_doubtful_row_of_a_stream_starts_over(model, tmp_path, monkeypatch):
    async def first_step():
        job = job_in(tmp_path, model, tasks=TASKS)
        async with job, contextlib.aclosing(job.stream(2)) as steps:
            return sorted(await anext(steps), key=lambda group: group[0].task["name"])

    with marking_rows(monkeypatch, "uncertain_turns"):
        await first_step()
    assert_right(await first_step())
    assert model.repeated == set()


async def test_a_doubtful_row_without_a_recording_is_sampled_again(model, tmp_path, monkeypatch):
    with marking_rows(monkeypatch, "uncertain_session"):
        async with job_in(tmp_path, model, keep_rollouts=False) as job:
            await job.play(1, TASKS)
    assert_right(await continued(tmp_path, model, keep_rollouts=False))
    assert {prompt for prompt, _ in model.repeated} == {"s1t0/0", "s1t0/1"}


async def test_a_doubtful_row_of_an_evaluation_starts_over(model, tmp_path, monkeypatch):
    model.holds = lambda prompt, turn: prompt.endswith("/1") and turn == 2
    with marking_rows(monkeypatch, "uncertain_times", lambda _: True):
        async with job_in(tmp_path / "run", model) as job:
            evaluating = asyncio.create_task(job.evaluate(TASKS, samples=2))
            ledger = controller_of(job).ledger
            await until(lambda: len(model.held) == len(ledger.needed_rows()) == 2)
            await job.save()
            folder = crash(tmp_path / "run")
            evaluating.cancel()
            await asyncio.wait([evaluating])
    await until(lambda: not model.held)
    model.release()
    async with job_in(folder, model) as job:
        assert_right(await job.evaluate(TASKS, samples=2))
    assert model.repeated == set()


async def test_an_unfinished_rollout_with_an_old_mark_starts_over(model, tmp_path, monkeypatch):
    async with job_in(tmp_path / "run", model) as job, playing(job, model):
        rl = controller_of(job)
        entry = rl.ledger.get("p0_g0")
        history = await rl._journals.history_of(entry)
        journal = Journal(history.journal)
        journal.note_resumption("uncertain_session")
        run = wire.RunId(rl.incarnation, entry.attempt_index)
        with monkeypatch.context() as patch:
            patch.setattr(journal_log, "SLOW", "another key")
            await rl._journals.write(entry, run, task_digest(history.task), journal)
        folder = crash(tmp_path / "run")
    await until(lambda: not model.held)
    model.release()
    async with job_in(folder, model) as job:
        assert_right(await job.play(1, TASKS))
        assert job.costs["start_overs"] == 2
    assert model.repeated == set()


# -- a change that the log lacks -------------------------------------------------------------------


@contextlib.asynccontextmanager
async def giving_bonuses(job, folder):
    """Answer each request of a step with a call that belongs to no rollout."""

    async def serve():
        [tool] = job._runtime.gym._client.of("resource")
        transport = httpx.AsyncHTTPTransport(uds=tool.socket)
        async with httpx.AsyncClient(transport=transport, timeout=None) as http:
            while True:
                await until(lambda: any(folder.glob("request-*")))
                (await http.post(f"{tool.url}/bonus")).raise_for_status()
                next(folder.glob("request-*")).unlink()

    serving = asyncio.create_task(serve())
    try:
        yield
    finally:
        serving.cancel()
        await asyncio.wait([serving])


@pytest.mark.parametrize("victim", ["nobody", "job", "saved job", "tool"])
async def test_a_change_that_a_slow_codec_misses_is_made_again(model, tmp_path, victim):
    agent = partial(start_over_agents.add_with_bonus, model=f"{model.url}/v1", folder=str(tmp_path))
    tool = quiesce.Tool(agents.counter, codec=agents.codec_that_misses_bonus)
    more = {"agent": agent, "tools": {agents.TOOL: tool}, "group_size": 1}
    async with (
        job_in(tmp_path / "run", model, **more) as job,
        giving_bonuses(job, tmp_path),
        playing(job, model, held=1, tasks=TASKS[:1]) as play,
    ):
        if victim == "saved job":
            await job.save()
        folder = crash(tmp_path / "run")
        if victim == "tool":
            [pid] = [pid for pid, name in descendants(os.getpid()).items() if "local" in name]
            os.kill(pid, signal.SIGKILL)
        if "job" not in victim:
            model.release()
            [[rollout]] = await play
            start_overs = job.costs["start_overs"]
    if "job" in victim:
        await until(lambda: not model.held)
        model.release()
        async with job_in(folder, model, **more) as job, giving_bonuses(job, tmp_path):
            [[rollout]] = await job.play(1, TASKS[:1])
            start_overs = job.costs["start_overs"]
    assert (rollout.reward, rollout.turns, rollout.doubtful) == (101, 3, False)
    assert start_overs == (victim != "nobody")
    assert model.repeated == set()


# -- a judge whose answers a crash has split -------------------------------------------------------


def judge_options(model, folder, **limits):
    agent = partial(start_over_agents.ask_judge, model=f"{model.url}/v1", folder=str(folder))
    tools = {JUDGE: quiesce.Tool(start_over_agents.judge, mode="stateless")}
    return {"agent": partial(agent, **limits), "tools": tools, "group_size": SIZE}


async def until_first_is_answered(model, folder):
    await until(lambda: len(list(folder.glob("call-*"))) == SIZE)
    (folder / "0").touch()
    await until(lambda: model.held or ("s1t0/0", 1) in model.calls)


def answer_all(folder):
    for member in range(SIZE):
        (folder / str(member)).touch()


def assert_ranked(group, model):
    assert [(one.reward, one.turns, one.doubtful) for one in group] == [
        (rank + 1, 2, False) for rank in range(SIZE)
    ]
    assert model.repeated == set()


@pytest.mark.parametrize(
    ("limit", "first"),
    [
        ("own_limit_s", "finished"),
        ("client_limit_s", "running"),
        ("timeout_s", "finished"),
        ("impatient", "finished"),
    ],
)
async def test_a_judge_that_misses_a_member_after_a_crash_gets_the_whole_group_again(
    model, tmp_path, limit, first
):
    more = judge_options(model, tmp_path)

    def holds(_, turn):
        return first == "running" and turn == 1

    async with (
        job_in(tmp_path / "run", model, **more) as job,
        playing(job, model, holds=holds, held=0, tasks=TASKS[:1]),
    ):
        await until_first_is_answered(model, tmp_path)
        if first == "finished":
            await until(controller_of(job).ledger.needed_rows)
            await job.save()
        folder = crash(tmp_path / "run")
    answer_all(tmp_path)
    if limit == "impatient":
        (tmp_path / limit).touch()
    elif limit == "timeout_s":
        more[limit] = 15
    else:
        more = judge_options(model, tmp_path, **{limit: 10})
    await until(lambda: not model.held)
    async with job_in(folder, model, **more) as job:
        play = asyncio.create_task(job.play(1, TASKS[:1]))
        await until(lambda: job.costs["start_overs"])  # The first member may still be running.
        model.release()
        [group] = await play
        assert job.costs["start_overs"] == SIZE
    assert_ranked(group, model)


async def test_the_samples_of_an_evaluation_start_over_after_their_judges_crash(model, tmp_path):
    model.holds = lambda _, turn: turn == 1
    more = judge_options(model, tmp_path, own_limit_s=20)
    async with job_in(tmp_path / "run", model, **more) as job:
        evaluating = asyncio.create_task(job.evaluate(TASKS[:1], samples=SIZE))
        await until_first_is_answered(model, tmp_path)
        os.kill(int(next(tmp_path.glob("call-*")).read_text()), signal.SIGKILL)
        answer_all(tmp_path)
        model.release()
        [group] = await evaluating
    assert_ranked(group, model)


# -- the line of a restart -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("names", "is_fast", "expected"),
    [
        (["plain"], False, []),
        (["work"], False, ["1 will catch up", "1 with computations"]),
        (
            ["plain", "process", "connection", "steps"],
            False,
            ["3 will catch up", "1 with a live", "1 with a conn", "1 with steps", "fast_restore"],
        ),
        (["connection"], True, []),
    ],
)
async def test_a_restart_says_which_rollouts_catch_up_slowly(
    model, tmp_path, caplog, *, names, is_fast, expected
):
    agent = partial(start_over_agents.keep_busy, model=f"{model.url}/v1")
    more = {"agent": agent, "tools": {}, "group_size": 1}
    with socket.create_server(("127.0.0.1", 0)) as server:
        tasks = [{"name": name, "port": server.getsockname()[1]} for name in names]
        async with (
            job_in(tmp_path / "run", model, **more) as job,
            playing(job, model, holds=lambda *_: True, held=len(names), tasks=tasks),
        ):
            await asyncio.sleep(BUSY_S * ("process" in names))
            model.holds = lambda _, turn: turn == 2
            await until(lambda: [turn for _, turn in model.held] == [2] * len(names))
            folder = crash(tmp_path / "run")
    with caplog.at_level(logging.INFO, "quiesce.job"):
        async with job_in(folder, model, **more, agent_options={"fast_restore": is_fast}):
            pass
    [line] = [message for message in caplog.messages if message.startswith("Continuing")]
    assert all(words in line for words in expected), line
    assert ("catch up" in line) == bool(expected)
    assert ("fast_restore" in line) == ("fast_restore" in expected)


def test_a_run_says_which_rollouts_catch_up_slowly(model, tmp_path):
    folder = Folder(tmp_path, model)
    folder.write([{"name": "steps"}])
    agent = ("--agent", "tests.jobs.start_over_agents:keep_busy")
    folder.kill_at_turn(2, agent=agent)
    model.release()
    code, _, err = folder.run(agent=agent)
    assert code == 0, err
    assert "1 will catch up in real time: 1 with steps" in err
    assert "--fast-restore" in err
    assert model.repeated == set()
