"""A job that writes ahead is restored from its snapshot and the tail of its log (F14)."""

import asyncio
import contextlib
import itertools
import os
import re
import shutil
import signal
from functools import partial

import httpx
import pytest

import quiesce
from quiesce import FolderStore, local
from quiesce.participants.controller.evidence import FailureEvidence
from quiesce.participants.data_plane.log_participant import LogPart
from quiesce.participants.gym.client.job_coordinator import JobCoordinator
from quiesce.rollouts import read
from quiesce.servers.http.limits import CALL_BYTES
from quiesce.storage.journal.journal import STEP
from quiesce.storage.parts.shared_log import SEGMENT_BYTES
from tests.jobs import agents, timed_agents
from tests.jobs.crashing import (
    IN_LAST_TURN,
    RESULTS,
    TASKS,
    a_worker,
    continued,
    crash,
    job_in,
    logs_of,
    playing,
    results,
)
from tests.jobs.model import until
from tests.jobs.shared_agents import Paused
from tests.jobs.support import descendants, tasks_of

pytestmark = pytest.mark.sampled(24)


@pytest.mark.parametrize("has_codec", [False, True])
async def test_a_session_catches_up_with_its_logged_journal(model, tmp_path, has_codec):
    tool = quiesce.Tool(agents.counter, codec=agents.codec if has_codec else None)
    tools = {agents.TOOL: tool}
    job = job_in(tmp_path / "run", model, tools=tools)
    async with job, playing(job, model, holds=lambda _, turn: turn >= 1):
        await job.save()
        model.holds = lambda _, turn: turn == 2
        await until(lambda: model.held == IN_LAST_TURN)
        folder = crash(tmp_path / "run")
    # The save has logged each of these calls while it was in flight, and then came its reply.
    assert sum(log.read_bytes().count(b'"call":"call-2"') for log in logs_of(folder)) == 8
    groups = await continued(folder, model, tools=tools)
    assert results(groups) == RESULTS
    tokens = [bytes(one.row["token_ids"]).decode() for group in groups for one in group]
    assert tokens == ["".join(one["said"][1::2]) for group in RESULTS for one in group]
    # A replay that is slow before that call takes it for one which the lost run had yet to make.
    assert {tuple(one.row["regenerated_at"]) for group in groups for one in group} <= {(2,), ()}
    assert model.repeated == set()


async def test_a_codec_that_cannot_export_is_reported_and_costs_no_turn(model, tmp_path, capfd):
    tools = {agents.TOOL: quiesce.Tool(agents.counter, codec=agents.codec_of_sets)}
    async with job_in(tmp_path / "run", model, tools=tools) as job, playing(job, model):
        folder = crash(tmp_path / "run")
    assert capfd.readouterr().err.count("a value of type set") == 1
    assert results(await continued(folder, model, tools=tools)) == RESULTS
    assert model.repeated == set()


async def test_local_rollouts_beside_a_job_keep_their_log(model, tmp_path):
    def draw(rollouts, reply):
        return local.play(
            rollouts, "g", 0, lambda: local.recorded(0, partial(asyncio.sleep, 0, reply))
        )

    first, second = local.LocalRollouts(), local.LocalRollouts()
    async with job_in(tmp_path / "run", model, participants=[first]):
        await draw(first, "logged")
        folder = crash(tmp_path / "run")
    async with job_in(folder, model, participants=[second]):
        assert await draw(second, "new") == "logged"


def puzzle_options(model, tmp_path, codec, draws=1, **more):
    (tmp_path / "draws").touch()
    codec = codec and getattr(agents, codec)
    tool = quiesce.Tool(agents.puzzle, codec=codec, reads=["/look"], **more)
    log = str(tmp_path / "draws")
    agent = partial(agents.look_twice, model=f"{model.url}/v1", log=log, draws=draws)
    return {"agent": agent, "tools": {agents.TOOL: tool}}


async def until_sessions_are_logged(folder, revision=1):
    text = b'"lineage":0,"revision":%d,' % revision
    await until(lambda: sum(log.read_bytes().count(text) for log in logs_of(folder)) >= 4)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("codec", [None, "puzzle_codec", "async_puzzle_codec"])
@pytest.mark.parametrize("victim", ["job", "tool", "job twice"])
async def test_a_session_comes_back_from_the_log_with_its_hidden_state(
    model, tmp_path, codec, victim
):
    more = puzzle_options(model, tmp_path, codec)
    async with job_in(tmp_path / "run", model, **more) as job, playing(job, model) as play:
        await until_sessions_are_logged(tmp_path / "run")
        if victim == "tool":
            [tool] = [pid for pid, name in descendants(os.getpid()).items() if "local" in name]
            os.kill(tool, signal.SIGKILL)
            model.release()
            groups = await play
        else:
            folder = crash(tmp_path / "run")
    if victim == "job twice":
        async with job_in(folder, model, **more):
            pass
    if victim != "tool":
        groups = await continued(folder, model, **more)
    assert results(groups) == [[{"reward": 1.0}] * 2] * 2
    assert model.repeated == set()
    assert (tmp_path / "draws").read_text().count("drawn") == (4 if codec else 8)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("codec", [None, "puzzle_codec", "async_puzzle_codec"])
@pytest.mark.parametrize("idle_starts", [0, 1])
async def test_the_snapshot_of_a_restart_does_not_hide_a_newer_logged_session(
    model, tmp_path, codec, idle_starts
):
    more = puzzle_options(model, tmp_path, codec, draws=2)
    job = job_in(tmp_path / "run", model, **more)
    async with job, playing(job, model, holds=lambda *_: True):
        await until_sessions_are_logged(tmp_path / "run")
        await job.save()
        model.holds = lambda _, turn: turn == 2
        await until(lambda: model.held == IN_LAST_TURN)
        await until_sessions_are_logged(tmp_path / "run", revision=2)
        folder = crash(tmp_path / "run")
    for _ in range(idle_starts):
        async with job_in(folder, model, **more):
            pass
    groups = await continued(folder, model, **more)
    assert results(groups) == [[{"reward": 1.0}] * 2] * 2
    assert model.repeated == set()
    assert (tmp_path / "draws").read_text().count("drawn") == (8 if codec else 16)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("codec", ["puzzle_codec", None])
async def test_a_saved_session_of_an_abandoned_history_gives_way_to_the_logged_one(
    model, tmp_path, codec
):
    more = puzzle_options(model, tmp_path, codec, draws=2, forkable=True)
    async with job_in(tmp_path / "run", model, **more) as job, playing(job, model):
        pass
    await until(lambda: not model.held)
    # The rollouts go back, and draw other puzzles by calls that are equal to the saved ones.
    more["agent"] = partial(more["agent"], query="?format=long")
    async with job_in(tmp_path / "run", model, **more) as job, playing(job, model):
        assert (tmp_path / "draws").read_text().count("drawn") > 8
        await until_sessions_are_logged(tmp_path / "run", revision=2)
        folder = crash(tmp_path / "run")
    assert results(await continued(folder, model, **more)) == [[{"reward": 1.0}] * 2] * 2


async def give_bonus(job):
    [tool] = job._runtime.gym._client.of("resource")
    async with httpx.AsyncClient(transport=httpx.AsyncHTTPTransport(uds=tool.socket)) as http:
        (await http.post(f"{tool.url}/bonus")).raise_for_status()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("codec", ["codec", "async_codec"])
@pytest.mark.parametrize("has_snapshot", [True, False])
async def test_a_change_by_a_call_without_a_rollout_survives(model, tmp_path, codec, has_snapshot):
    tools = {agents.TOOL: quiesce.Tool(agents.counter, codec=getattr(agents, codec))}
    async with job_in(tmp_path / "run", model, tools=tools) as job, playing(job, model):
        if has_snapshot:  # No journal advances after it.
            await job.save()
        await give_bonus(job)
        folder = crash(tmp_path / "run")
    groups = await continued(folder, model, tools=tools)
    rewards = [one.reward for group in groups for one in group]
    assert rewards == [one["reward"] + 100 for group in RESULTS for one in group]
    assert not any(one.doubtful for group in groups for one in group)


async def test_a_job_with_a_stateless_tool_repeats_no_reply(model, tmp_path):
    tools = {agents.TOOL: agents.counter, "search": quiesce.Tool(agents.counter, mode="stateless")}
    more = {"tools": tools, "workers": 2}
    async with job_in(tmp_path / "run", model, **more) as job, playing(job, model):
        folder = crash(tmp_path / "run")
    await until(lambda: not model.held)
    model.release()
    async with job_in(folder, model, **more) as job:
        assert results(await job.play(1, TASKS)) == RESULTS
        assert job.costs["turns_redone"] == len(model.repeated) == 0


async def test_a_tool_that_is_too_slow_after_a_crash_starts_no_group_over(model, tmp_path):
    (hold := tmp_path / "hold").touch()
    agent = partial(agents.wait_for_judge, model=f"{model.url}/v1", hold=str(hold))
    tools = {agents.TOOL: quiesce.Tool(agents.puzzle, mode="stateless")}
    async with (
        job_in(tmp_path / "run", model, agent=agent, tools=tools) as job,
        playing(job, model, holds=lambda *_: True),
    ):
        folder = crash(tmp_path / "run")
    await until(lambda: not model.held)
    model.release()
    async with job_in(folder, model, agent=partial(agent, limit_s=0.5), tools=tools) as job:
        groups = await job.play(1, TASKS)
        assert not job.costs["start_overs"]
    assert {(one.reward, one.doubtful) for group in groups for one in group} == {(0.0, False)}


def logged_sessions(folder):
    return sum(path.read_bytes().count(b"/session-localhost") for path in logs_of(folder))


@pytest.mark.parametrize("parallel_calls", [False, True])
async def test_a_call_that_was_too_slow_in_an_update_is_so_after_a_crash(
    model, tmp_path, parallel_calls
):
    tool = quiesce.Tool(agents.group_judge, parallel_calls=parallel_calls)
    params = {"folder": str(tmp_path), "quiet_s": 0, "streams": ""}
    agent = partial(agents.ask_slow_judge, model=f"{model.url}/v1", limit_s=2, **params)
    more = {"agent": agent, "tools": {agents.TOOL: tool}}
    async with job_in(tmp_path / "run", model, **more) as job:
        play = asyncio.create_task(job.play(1, TASKS[:1]))
        await until(lambda: judge_calls(tmp_path) == 2)
        async with job.new_weights(step=0):
            await asyncio.sleep(2.5)
            answer(tmp_path)
            await until(lambda: logged_sessions(tmp_path / "run") == 2)
            folder = crash(tmp_path / "run")
        await play
    [group] = await continued(folder, model, tasks=TASKS[:1], **more)
    assert [one.reward for one in group] == [0, 0]


@pytest.mark.parametrize("parallel_calls", [False, True])
async def test_a_threads_limit_expires_although_the_response_is_stored(
    model, tmp_path, parallel_calls
):
    tool = quiesce.Tool(agents.group_judge, parallel_calls=parallel_calls)
    params = {"folder": str(tmp_path), "quiet_s": 0, "streams": ""}
    agent = partial(agents.ask_in_thread, model=f"{model.url}/v1", limit_s=2, **params)
    more = {"agent": agent, "tools": {agents.TOOL: tool}, "workers": 1}
    async with job_in(tmp_path / "run", model, **more) as job:
        play = asyncio.create_task(job.play(1, TASKS[:1]))
        await until(lambda: judge_calls(tmp_path) == 2)
        os.kill(worker := a_worker(), signal.SIGSTOP)
        await asyncio.sleep(3)
        answer(tmp_path)
        await asyncio.sleep(1)
        os.kill(worker, signal.SIGKILL)
        [group] = await play
    assert [one.reward for one in group] == [0, 0]


def judge_options(model, folder, replicas=1, **params):
    params = {"folder": str(folder), "quiet_s": 0, "streams": ""} | params
    return {
        "agent": partial(agents.ask_judge, model=f"{model.url}/v1", **params),
        "tools": {
            agents.TOOL: quiesce.Tool(agents.group_judge, mode="stateless", replicas=replicas)
        },
        "group_size": 4,
        "workers": 2,
    }


@contextlib.asynccontextmanager
async def judging(model, folder, **params):
    """Play one group on two workers until all its members wait for their judge."""
    more = judge_options(model, folder, **params)
    async with (
        job_in(folder / "run", model, **more) as job,
        playing(job, model, holds=lambda _, turn: turn == 1, held=0, tasks=TASKS[:1]) as play,
    ):
        await until(lambda: judge_calls(folder) == 4)
        yield more, play


def judge_calls(folder):
    return len(list(folder.glob("call-*")))


def answer(folder, members=range(4)):
    for member in members:
        (folder / str(member)).touch()


@pytest.mark.parametrize(("streams", "replicas"), [("", 1), ("yes", 3)])
@pytest.mark.parametrize("victim", ["job", "worker"])
async def test_a_member_that_has_not_logged_its_judges_answer_gets_it_after_a_crash(
    model, tmp_path, victim, streams, replicas
):
    params = {"quiet_s": 600, "streams": streams, "replicas": replicas}
    async with judging(model, tmp_path, **params) as (more, play):
        os.kill(worker := a_worker(), signal.SIGSTOP)
        answer(tmp_path)
        await until(lambda: model.held)
        folder = crash(tmp_path / "run")
        os.kill(worker, signal.SIGKILL)
        if victim == "worker":
            model.release()
            [group] = await play
    if victim == "job":
        [group] = await continued(folder, model, tasks=TASKS[:1], **more)
    assert [(one.reward, one.doubtful) for one in group] == [(n + 0.5, False) for n in range(4)]
    assert judge_calls(tmp_path) == 4
    assert len({call.read_text() for call in tmp_path.glob("call-*")}) == 1  # the replica's pid


@pytest.mark.parametrize("answered", [0, 1])
async def test_a_search_that_answers_repeated_calls_loses_no_finished_work(
    model, tmp_path, answered
):
    async with judging(model, tmp_path) as (more, _):
        answer(tmp_path, range(answered))
        await until(lambda: len(model.held) == answered)
        folder = crash(tmp_path / "run")
        answer(tmp_path)
    [group] = await continued(folder, model, tasks=TASKS[:1], **more)
    assert [one.reward for one in group] == [0.5, 1.5, 2.5, 3.5]
    assert not any(one.doubtful for one in group)
    assert model.repeated == set()
    assert judge_calls(tmp_path) == 8 - answered


async def test_a_rebuild_that_changes_what_a_read_has_shown_goes_back_to_it(
    model, tmp_path, monkeypatch
):
    more = puzzle_options(model, tmp_path, "puzzle_codec")
    async with job_in(tmp_path / "run", model, **more) as job, playing(job, model):
        folder = crash(tmp_path / "run")
    monkeypatch.setattr(JobCoordinator, "recall_from_log", lambda *_: None)
    assert results(await continued(folder, model, **more)) == [[{"reward": 1.0}] * 2] * 2
    assert (tmp_path / "draws").read_text().count("drawn") == 8


async def test_a_session_whose_rebuild_a_crash_has_interrupted_is_compared_again(
    model, tmp_path, monkeypatch
):
    hold = tmp_path / "hold"
    more = puzzle_options(model, tmp_path, "puzzle_codec")
    more["agent"] = partial(more["agent"], query=f"?hold={hold}")
    async with job_in(tmp_path / "run", model, **more) as job, playing(job, model):
        folder = crash(tmp_path / "run")
    await until(lambda: not model.held)
    monkeypatch.setattr(JobCoordinator, "recall_from_log", lambda *_: None)
    async with job_in(folder, model, **more):  # Its snapshot has journals, but no sessions.
        pass
    hold.touch()
    async with job_in(folder, model, **more) as job, playing(job, model, 1, lambda *_: False, 0):
        await until(lambda: (tmp_path / "draws").read_text().count("drawn") == 8)
        await job.save()
        second = shutil.copytree(folder, tmp_path / "second")
        hold.unlink()
    assert results(await continued(second, model, **more)) == [[{"reward": 1.0}] * 2] * 2


async def test_the_reads_of_a_session_that_was_never_rebuilt_need_not_repeat(model, tmp_path):
    more = puzzle_options(model, tmp_path, "puzzle_codec")
    more["agent"] = partial(more["agent"], query="?clock=1")
    folder = tmp_path / "run"
    for copy in ("first", "second"):
        await until(lambda: not model.held)
        async with job_in(folder, model, **more) as job, playing(job, model):
            await until_sessions_are_logged(folder)
            folder = shutil.copytree(folder, tmp_path / copy)
    await continued(folder, model, **more)
    assert model.repeated == set()


async def test_a_first_save_that_aborts_is_tried_again(model, tmp_path, monkeypatch):
    cut = LogPart.cut

    async def fail_once(*_):
        monkeypatch.setattr(LogPart, "cut", cut)
        raise OSError("The disk is busy.")

    monkeypatch.setattr(LogPart, "cut", fail_once)
    async with job_in(tmp_path / "run", model) as job, playing(job, model):
        folder = crash(tmp_path / "run")
    assert results(await continued(folder, model)) == RESULTS
    assert model.repeated == set()


async def log_much(task, *, model):
    """Add `size_bytes` to the journal, and little to the rows."""
    quiesce.step(lambda: os.urandom(task["size_bytes"] // 2).hex())()
    body = {"messages": [{"role": "user", "content": task["name"]}]}
    (await agents.client.post(f"{model}/chat/completions", json=body)).raise_for_status()
    return 1.0


def job_that_logs_much(folder, model, **more):
    agent = partial(log_much, model=f"{model.url}/v1")
    return job_in(folder, model, agent=agent, tools={}, group_size=1, **more)


@pytest.fixture
def _no_save_for_space(monkeypatch):
    monkeypatch.setattr("quiesce.participants.data_plane.log_tail.SEGMENT_BYTES", 1 << 40)


async def add_up_after_much(task, *, model):
    quiesce.step(lambda: os.urandom(CALL_BYTES // 2 + 1).hex())()
    return await agents.add_up(task, model=model)


@pytest.mark.usefixtures("_no_save_for_space")
async def test_a_journal_that_is_larger_than_any_call_continues(model, tmp_path):
    given = {"agent": partial(add_up_after_much, model=f"{model.url}/v1"), "group_size": 1}
    job = job_in(tmp_path / "run", model, **given)
    async with job, playing(job, model, held=1, tasks=TASKS[:1]):
        folder = crash(tmp_path / "run")
    assert results(await continued(folder, model, tasks=TASKS[:1], **given)) == [RESULTS[0][:1]]
    assert model.repeated == set()


@pytest.mark.usefixtures("_no_save_for_space")
async def test_a_session_that_is_larger_than_any_call_comes_back(model, tmp_path):
    given = puzzle_options(model, tmp_path, "large_puzzle_codec") | {"group_size": 1}
    job = job_in(tmp_path / "run", model, **given)
    async with job, playing(job, model, held=1, tasks=TASKS[:1]):
        await until(lambda: any(map(ends_large_line, logs_of(tmp_path / "run"))))
        folder = crash(tmp_path / "run")
    assert results(await continued(folder, model, tasks=TASKS[:1], **given)) == [[{"reward": 1.0}]]
    assert ((tmp_path / "draws").read_text(), model.repeated) == ("drawn\n", set())


def ends_large_line(log):
    return any(len(line) > CALL_BYTES for line in log.read_bytes().split(b"\n")[:-1])


def saves_of(job):
    """Return a list that gets the outcome of each later save that is not skipped."""
    saves = []
    job.engine.listen(lambda it: isinstance(it, quiesce.Skipped) or saves.append(it))
    return saves


async def test_a_tail_that_outgrows_its_snapshot_brings_the_next_one(model, tmp_path):
    tasks = [{"name": "long", "size_bytes": 0}, *tasks_of(1, 6, size_bytes=SEGMENT_BYTES // 4)]
    async with job_that_logs_much(tmp_path, model, config={"max_backoff_s": 3600}) as job:
        await job.play(1, tasks[:1])
        saves = saves_of(job)
        async with playing(job, model, 2, lambda prompt, _: prompt == "long", 1, tasks=tasks):
            await until(lambda: saves)
    assert isinstance(saves[0], quiesce.Saved)


async def test_a_snapshot_leaves_out_the_journals_of_finished_rollouts(model, tmp_path):
    # With one rollout at a time, each segment has rows that are still needed.
    async with job_that_logs_much(tmp_path, model, concurrency=1) as job:
        saves = saves_of(job)
        await job.play(1, tasks_of(1, 16, size_bytes=SEGMENT_BYTES // 4))
    assert saves[0].size_bytes < 2 * SEGMENT_BYTES


async def test_a_reply_is_logged_before_the_agent_acts_on_it(model, tmp_path):
    signals = tmp_path / "signals"
    signals.mkdir()
    agent = partial(agents.think_after_reply, model=f"{model.url}/v1", folder=str(signals))
    job = job_in(tmp_path / "run", model, agent=agent)
    async with job, playing(job, model, holds=lambda *_: False, held=0):
        await until(lambda: len(list(signals.iterdir())) == 4)
        folder = crash(tmp_path / "run")
    (signals / "go").touch()
    await continued(folder, model, agent=agent)
    assert list(model.calls.values()) == [1] * 4


@pytest.mark.parametrize("was_saved", [False, True])
async def test_a_job_that_ends_just_after_losing_a_worker_keeps_its_replies(
    model, tmp_path, caplog, was_saved
):
    async with job_in(tmp_path, model, workers=2) as job, playing(job, model):
        if was_saved:
            await job.save()
        os.kill(a_worker(), signal.SIGKILL)
    assert results(await continued(tmp_path, model, workers=2)) == RESULTS
    assert model.repeated == set()
    assert "Left out" not in caplog.text


async def test_a_rollout_that_has_finished_since_the_snapshot_does_not_run_again(model, tmp_path):
    def holds(prompt, turn):
        return prompt.startswith("s1t1") and turn == 2

    async with job_in(tmp_path / "run", model) as job, playing(job, model, holds=holds, held=2):
        rl = job._running.source.rl
        await until(lambda: rl.replay.buffered)
        await rl.flush_log()
        folder = crash(tmp_path / "run")
    groups = await continued(folder, model)
    assert results(groups) == RESULTS
    resumed_at = [list(one.row["restored_at"]) for group in groups for one in group]
    assert resumed_at == [[], [], [2], [2]]


async def test_readers_see_what_a_restore_would_find_in_the_log(model, tmp_path):
    def holds(prompt, turn):
        return prompt.startswith("s1t1") and turn == 2

    async with job_in(tmp_path / "run", model) as job, playing(job, model, holds=lambda _, n: n):
        snapshot = (await job.save()).snapshot
        model.holds = holds
        rl = job._running.source.rl
        await until(lambda: rl.replay.buffered and len(model.held) == 2)
        await rl.flush_log()
        folder = crash(tmp_path / "run")
    found = list(read(folder, forkable=True))
    assert [(one.finished, one.turns, len(one.rows)) for one in found] == [
        *[(True, 3, 3)] * 2,
        *[(False, 2, 2)] * 2,
    ]
    assert [one.result for one in found[:2]] == RESULTS[0]
    assert [session["revision"] for one in found[2:] for session in one.sessions.values()] == [2, 2]
    assert [one.turns for one in read(folder, snapshot=snapshot)] == [1] * 4


async def test_a_failure_since_the_snapshot_still_counts(model, tmp_path):
    agent = partial(agents.fail_once, model=f"{model.url}/v1", folder=str(tmp_path))
    given = {"agent": agent, "on_error": "retry"}
    async with job_in(tmp_path / "run", model, **given) as job, playing(job, model):
        folder = crash(tmp_path / "run")
    groups = await continued(folder, model, **given)
    assert results(groups) == RESULTS
    assert [one.row["resampled"] for group in groups for one in group] == [1, 0, 1, 0]


@pytest.mark.parametrize("limit", ["wait", "thread", "wait_for", "wait_for a thread"])
async def test_a_held_failure_stands_even_if_its_late_call_was_left_open(
    model, tmp_path, monkeypatch, limit
):
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    tasks = [{"name": "late", "limit": limit}, {"name": "patient"}]
    given = {"agent": timed_agents.gives_up_on_model, "group_size": 1, "on_error": "return"}
    held = asyncio.Event()
    hold = FailureEvidence.blames_setup

    async def note_hold(evidence, suspect):
        held.set()
        return await hold(evidence, suspect)

    monkeypatch.setattr(FailureEvidence, "blames_setup", note_hold)
    job = job_in(tmp_path / "run", model, **given)
    names = {task["name"] for task in tasks}
    async with job, playing(job, model, holds=lambda it, _: it in names, held=2, tasks=tasks):
        await held.wait()
        folder = crash(tmp_path / "run")
    [late], [patient] = await continued(folder, model, tasks=tasks, **given)
    assert (late.end, late.turns, patient.reward) == ("agent_error", 0, 1)
    assert not model.calls["late", 0]


async def test_a_limit_around_a_threads_work_holds_after_a_crash(model, tmp_path, monkeypatch):
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    tasks = [
        {"name": "late", "limit_s": 15, "go": str(tmp_path / "never")},
        {"name": "in time", "limit_s": 600, "go": str(tmp_path / "go")},
    ]
    given = {"agent": timed_agents.calls_beside_thread, "group_size": 1}
    job = job_in(tmp_path / "run", model, **given)
    async with job, playing(job, model, holds=lambda *_: True, held=2, tasks=tasks):
        folder = crash(tmp_path / "run")
    (tmp_path / "go").touch()
    groups = await continued(folder, model, tasks=tasks, **given)
    assert [(it.reward, it.uncertain_times) for [it] in groups] == [(0, False), (1, False)]


@pytest.fixture
def after_slow_reply(model, tmp_path, monkeypatch):
    """Return a function that crashes a rollout in the call after a slow one, and continues it."""
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")

    async def play(agent, reply_s=2, **task):
        given = {"agent": agent, "group_size": 1}
        job = job_in(tmp_path / "run", model, **given)
        async with job, playing(job, model, holds=lambda it, _: it == "slow", held=1, tasks=[task]):
            await until(lambda: task.get("where") != "calls first" or model.calls["first", 0])
            await asyncio.sleep(reply_s)
            model.holds = lambda it, _: it == "held"
            await until(lambda: ("held", 0) in model.held)
            folder = crash(tmp_path / "run")
        [[rollout]] = await continued(folder, model, tasks=[task], **given)
        assert model.calls["slow", 0] == 1
        return rollout

    return play


@pytest.mark.parametrize("where", ["pool", "plain", "calls first"])
async def test_a_threads_work_beside_a_saved_call_counts_once(after_slow_reply, where):
    rollout = await after_slow_reply(timed_agents.calls_beside_own_thread, reply_s=4, where=where)
    assert rollout.result["ticks"] >= 3
    assert rollout.result["took_s"] >= 4
    assert not rollout.doubtful


@pytest.mark.parametrize("limit_s", [2, 600])
async def test_a_threads_timer_fires_after_a_crash_as_it_did_before(after_slow_reply, limit_s):
    rollout = await after_slow_reply(timed_agents.calls_beside_timer, reply_s=4, limit_s=limit_s)
    assert (rollout.reward, rollout.doubtful) == (limit_s == 2, False)


@pytest.mark.parametrize("limit", ["wait", "wait_for"])
async def test_a_crash_during_a_slow_grader_does_not_undo_a_timeout(
    model, tmp_path, monkeypatch, limit
):
    def has_logged_event():
        return any(event.issued for one in read(tmp_path / "run") for event in one.journal.events)

    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    tasks = [
        {"name": "late", "limit": limit, "repair": str(tmp_path / "go"), "grades_slowly": True}
    ]
    given = {"agent": timed_agents.scores_late_reply, "group_size": 1}
    job = job_in(tmp_path / "run", model, **given)
    async with job, playing(job, model, holds=lambda it, _: it == "late", held=1, tasks=tasks):
        await until(has_logged_event)
        folder = crash(tmp_path / "run")
        (tmp_path / "go").touch()
    [[late]] = await continued(folder, model, tasks=tasks, **given)
    assert late.reward == 0
    assert late.turns == 0 or limit == "wait"  # A late reply is a turn.


@pytest.mark.parametrize(("work", "calls_first"), [("step", False), ("method", True)])
async def test_blocking_work_on_the_event_loop_is_logged_although_no_call_follows(
    model, tmp_path, monkeypatch, work, calls_first
):
    def has_logged_work():
        entries = (entry for one in read(tmp_path / "run") for entry in one.journal.entries)
        return any(entry.server == STEP and entry.outcome for entry in entries)

    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    calls, go = tmp_path / "calls", tmp_path / "go"
    tasks = [{"work": work, "calls_first": calls_first, "calls": str(calls), "go": str(go)}]
    given = {"agent": timed_agents.waits_after_blocking_work, "group_size": 1}
    job = job_in(tmp_path / "run", model, **given)
    async with job, playing(job, model, held=0, tasks=tasks):
        await until(has_logged_work)
        folder = crash(tmp_path / "run")
        go.touch()
    [[rollout]] = await continued(folder, model, tasks=tasks, **given)
    assert calls.read_text() == "."
    assert rollout.reward >= timed_agents.BLOCKED_S


@pytest.mark.parametrize("work", ["step", "plain"])
async def test_a_restored_limit_does_not_count_the_blocking_work_before_it(
    model, tmp_path, monkeypatch, work
):
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    tasks = [{"work": work, "calls": str(tmp_path / "calls")}]
    given = {"agent": timed_agents.calls_after_blocking_work, "group_size": 1}
    job = job_in(tmp_path / "run", model, **given)
    async with job, playing(job, model, holds=lambda it, _: it == "held", held=1, tasks=tasks):
        folder = crash(tmp_path / "run")
    [[rollout]] = await continued(folder, model, tasks=tasks, **given)
    assert (rollout.reward, rollout.doubtful) == (1, False)


async def test_the_tail_ends_before_a_damaged_line(model, tmp_path):
    async with job_in(tmp_path / "run", model) as job, playing(job, model):
        folder = crash(tmp_path / "run")
    [segment] = logs_of(folder)
    data = bytearray(segment.read_bytes())
    data[data.index(b"/call-2")] ^= 1
    segment.write_bytes(data)
    assert results(await continued(folder, model)) == RESULTS
    assert {call for call in model.repeated if call[1] == 1} == {(p, 1) for p, _ in IN_LAST_TURN}
    assert len(model.repeated) < 8


@pytest.mark.parametrize("is_forged", [False, True])
async def test_a_signed_job_continues_from_the_signed_lines_of_its_log(
    model, tmp_path, monkeypatch, is_forged
):
    monkeypatch.setenv("QUIESCE_KEY", "a key that is long enough to sign snapshots")
    async with job_in(tmp_path / "run", model) as job, playing(job, model):
        folder = crash(tmp_path / "run")
    if is_forged:  # A stranger can give a line its id, but not its signature.
        [segment] = logs_of(folder)
        segment.write_bytes(re.sub(rb"(?m)^[0-9a-f]{32}$", b"0" * 32, segment.read_bytes()))
    assert [one.turns for one in read(folder)] == ([] if is_forged else [2] * 4)
    assert results(await continued(folder, model)) == RESULTS
    assert len(model.repeated) == (8 if is_forged else 0)


async def test_an_older_snapshot_gets_no_tail(model, tmp_path):
    async with job_in(tmp_path / "run", model) as job, playing(job, model):
        newest = (await job.save()).snapshot
        await job._running.source.rl.flush_log()
        folder = crash(tmp_path / "run")
    (folder / newest).rename(folder / f"quarantine_{newest}")
    assert results(await continued(folder, model)) == RESULTS
    assert len(model.repeated) == 8


@pytest.mark.parametrize("has_checkpoint", [False, True])
async def test_turns_from_weights_that_no_snapshot_knows_are_marked_if_those_are_lost(
    model, tmp_path, has_checkpoint
):
    async with job_in(tmp_path / "run", model) as job:
        async with job.new_weights():
            pass
        await job.play(1, tasks_of(0))
        if has_checkpoint:
            await job.checkpoint()
        async with job.new_weights():
            pass
        async with playing(job, model, step=2):
            folder = crash(tmp_path / "run")
    await until(lambda: not model.held)
    model.release()
    async with job_in(folder, model) as job:
        async with job.new_weights():
            pass
        if not has_checkpoint:
            [[first, _], _] = await job.play(1, tasks_of(0))
            assert list(first.row["rolled_back"]) == [0, 0, 0]
            async with job.new_weights():
                pass
        [[second, _], _] = await job.play(2, TASKS)
    assert list(second.row["rolled_back"]) == ([0, 0, 0] if has_checkpoint else [1, 1, 0])
    assert model.repeated == set()


@pytest.mark.parametrize("participants", [[], ["counter"]], ids=["log", "snapshots"])
async def test_lost_weights_are_marked_if_those_of_the_checkpoint_were_never_sent(
    model, tmp_path, participants
):
    more = {"participants": [Paused() for _ in participants]}
    async with job_in(tmp_path / "run", model, **more) as job:
        async with job.new_weights():
            pass
        await job.play(1, tasks_of(-1))
        written = asyncio.Event()
        writing = asyncio.create_task(job.checkpoint(written.wait, step=1))
        await job.play(2, tasks_of(-2))
        async with job.new_weights(step=2):
            pass
        async with playing(job, model, step=3):
            written.set()
            assert isinstance(await writing, quiesce.Saved)
            folder = crash(tmp_path / "run")
    await until(lambda: not model.held)
    model.release()
    async with job_in(folder, model, **more) as job:
        async with job.new_weights():
            pass
        [[second, _], _] = await job.play(2, tasks_of(-2))
        [[third, _], _] = await job.play(3, TASKS)
    assert list(second.row["rolled_back"]) == [0, 0, 0]
    assert list(third.row["rolled_back"]) == [1, 1, 0]


async def test_the_weights_of_a_checkpoint_that_has_no_snapshot_are_not_lost(model, tmp_path):
    async with job_in(tmp_path / "run", model) as job:
        await job.play(1, tasks_of(0))
        async with job.new_weights():
            pass
        async with playing(job, model, step=2):
            folder = crash(tmp_path / "run")
    [[rollout, _], _] = await continued(folder, model, step=2, loaded_step=1)
    assert list(rollout.row["rolled_back"]) == [0, 0, 0]
    assert model.repeated == set()


@pytest.mark.parametrize("published", [0, 1])
async def test_a_crash_in_the_snapshots_of_a_checkpoint_repeats_no_reply(
    model, tmp_path, monkeypatch, caplog, published
):
    seal = FolderStore.seal
    seals = itertools.count()

    async def crash_before_seal(*arguments, **options):
        if next(seals) == published:
            await job._running.source.rl.flush_log()
            model.holds = lambda _, turn: turn == 2
            await until(lambda: model.held == IN_LAST_TURN)
            crash(tmp_path / "run")
        return await seal(*arguments, **options)

    async with job_in(tmp_path / "run", model) as job:
        await job.play(1, tasks_of(0))
        async with playing(job, model, step=2, holds=lambda *_: True):
            monkeypatch.setattr(FolderStore, "seal", crash_before_seal)
            assert isinstance(await job.checkpoint(step=1), quiesce.Saved)
    monkeypatch.undo()
    await until(lambda: not model.held)
    model.release()
    async with job_in(tmp_path / "crashed", model) as job:
        assert job.step == published
        if job.step == 0:
            await job.play(1, tasks_of(0))
        assert results(await job.play(2, TASKS)) == RESULTS
    assert model.repeated == set()
    assert "anchor" not in caplog.text.lower()


async def test_restarts_that_send_no_run_keep_the_newest_turns(model, tmp_path):
    async with job_in(tmp_path / "run", model) as job, playing(job, model, holds=lambda _, n: n):
        folder = crash(tmp_path / "run")
    for _ in range(2):
        async with job_in(folder, model):
            pass
    await until(lambda: not model.held)
    async with job_in(folder, model) as job, playing(job, model):
        pass
    assert results(await continued(folder, model)) == RESULTS
    assert model.repeated == set()


async def test_a_new_worker_continues_from_the_log(model, tmp_path):
    agent = partial(agents.add_up_with_noise, model=f"{model.url}/v1")
    async with job_in(tmp_path, model, agent=agent) as job, playing(job, model) as play:
        [worker] = [pid for pid, name in descendants(os.getpid()).items() if name == "agent/0"]
        os.kill(worker, signal.SIGKILL)
        model.release()
        groups = await play
    assert {turn for _, turn in model.calls} == {0, 1, 2}
    assert len({prompt for prompt, _ in model.calls}) == sum(map(len, groups))
    assert {turn for _, turn in model.repeated} <= {2}


@pytest.mark.parametrize("with_files", [(0,), (0, 1)], ids=["some", "all"])
async def test_the_log_stays_if_the_last_save_fails_and_has_no_cleanup_calls(
    model, tmp_path, monkeypatch, with_files
):
    async def fail(*_):
        raise OSError("The disk is gone.")

    agent = partial(agents.add_up_and_clean, model=f"{model.url}/v1", with_files=with_files)
    with monkeypatch.context() as patch:
        async with job_in(tmp_path, model, agent=agent) as job, playing(job, model):
            patch.setattr(LogPart, "cut", fail)
    groups = await continued(tmp_path, model, agent=agent)
    assert results(groups) == RESULTS
    assert not any(one.ran_again for group in groups for one in group)
    assert model.repeated == set()


class Steps(quiesce.Participant):
    name = "steps"

    def __init__(self):
        self.trained = []

    async def commit(self, attempt):
        async with attempt.part() as part:
            part.records("trained")(self.trained)
            (part.path / "count").write_text(str(len(self.trained)))
            part.adopt()

    async def restore(self, restore):
        [self.trained] = restore.saved().records("trained")
        assert (restore.saved().path / "count").read_text() == str(len(self.trained))


async def test_a_participant_that_belongs_to_the_checkpoint_counts_each_step_once(model, tmp_path):
    steps = Steps()
    folder = tmp_path / "run"
    async with job_in(folder, model, participants=[steps]) as job:
        for step in (1, 2):
            await job.play(step, tasks_of(-step, count=1))
            steps.trained.append(step)
            if step == 1:
                await job.checkpoint(partial(shutil.copytree, folder, tmp_path / "in_checkpoint"))
        await job.save()
        async with playing(job, model, step=3):
            folder = crash(folder)
    await until(lambda: not model.held)
    model.release()
    steps = Steps()
    async with job_in(folder, model, participants=[steps]) as job:
        assert (job.step, steps.trained) == (1, [1])
        await job.play(2, tasks_of(-2, count=1))
        assert results(await job.play(3, TASKS)) == RESULTS
    assert model.repeated == set()
    steps = Steps()
    async with job_in(tmp_path / "in_checkpoint", model, participants=[steps], step=1):
        assert steps.trained == [1]


class Cache(Steps):
    belongs_to_checkpoint = False


async def test_a_cache_comes_from_the_snapshot_and_the_rollouts_from_the_log(model, tmp_path):
    cache = Cache()
    async with job_in(tmp_path / "run", model, participants=[cache]) as job:
        cache.trained.append("saved")
        await job.save()
        cache.trained.append("lost")
        async with playing(job, model):
            folder = crash(tmp_path / "run")
    assert results(await continued(folder, model, participants=[cache])) == RESULTS
    assert (cache.trained, model.repeated) == (["saved"], set())
