"""A job whose rollouts all wait writes only its status, and saves again when one moves."""

import asyncio
import json

import pytest
from starlette.applications import Starlette

from quiesce import Job, Participant, Saved, Skipped, SkipReason, Tool
from tests.jobs import agents
from tests.jobs.support import expected, options, saved_turns, tasks_of, turns_saved_at_rest

UNCHANGED = Skipped(SkipReason.NOTHING_CHANGED)
SESSIONS = "gym/resource/**/*.log"


async def until(condition):
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def until_idle(outcomes):
    outcomes.clear()
    await until(lambda: outcomes[-3:] == [UNCHANGED] * 3)


def stamps(root):
    paths = set(root.glob("[!.t]*")) - {root / "status.json"}  # without the trash
    return {path: path.stat().st_mtime_ns for path in paths}


def written_at(root):
    return json.loads((root / "status.json").read_text())["written_at"]


async def test_periodic_saves_are_skipped_only_while_all_rollouts_wait(tmp_path, model):
    outcomes = []

    async with Job(tmp_path, **options(model.url)) as job:
        job.engine.listen(outcomes.append)
        (task,) = tasks_of(1, count=1)
        playing = asyncio.create_task(job.play(1, [task]))
        for turns in (1, 2):
            model.holds = lambda _, turn, turns=turns: turn >= turns
            await until(lambda turns=turns: sum(at == turns for _, at in model.held.copy()) == 2)
            await until_idle(outcomes)
            assert saved_turns(tmp_path) == [turns, turns]
        await until(lambda: turns_saved_at_rest(tmp_path) == 4)
        before = None
        while before != (before := stamps(tmp_path)):
            await until_idle(outcomes)
        for _ in range(5):  # A reader on another host takes an old status for a dead trainer.
            earlier = written_at(tmp_path)
            await until(lambda earlier=earlier: written_at(tmp_path) != earlier)
        assert stamps(tmp_path) == before
        assert isinstance(await job.save(), Saved)
        model.release()
        (group,) = await playing
    assert [rollout.result for rollout in group] == [expected(task, 0), expected(task, 1)]


class FileCodec(agents.Codec):
    """It exports the text of a file, which can change without a call."""

    def __init__(self, path):
        super().__init__({})
        self.path = path

    def export_session(self, rollout_id):
        return self.path.read_text()


def session_logs(root):
    return {log.name: log.read_bytes() for log in max(root.glob("snapshot_*")).glob(SESSIONS)}


async def test_sessions_with_a_codec_are_written_only_when_they_differ(tmp_path, model):
    outcomes = []
    root = tmp_path / "root"
    outside = tmp_path / "outside"
    outside.write_text("before")
    app = Starlette(routes=agents.counter.routes)
    tools = {agents.TOOL: Tool(app, codec=FileCodec(outside))}
    model.holds = lambda _, turn: turn >= 1
    async with Job(root, **options(model.url, tools=tools)) as job:
        job.engine.listen(outcomes.append)
        playing = asyncio.create_task(job.play(1, tasks_of(1, count=1)))
        await until(lambda: len(model.held) == 2)
        await until_idle(outcomes)
        logs = session_logs(root)
        await job.save()
        assert logs
        assert session_logs(root) == logs

        (tmp_path / "new").write_text("after")
        (tmp_path / "new").replace(outside)
        await until_idle(outcomes)
        assert b"".join(session_logs(root).values()).count(b'"after"') == 2
        model.release()
        await playing


@pytest.mark.parametrize("callers", [(), ("gym",)])
async def test_another_participant_is_saved_while_rollouts_wait(tmp_path, model, callers):
    class Own(Participant):
        name = "own"
        called_by = frozenset(callers)

    outcomes = []
    model.holds = lambda *_: True
    async with Job(tmp_path, **options(model.url, participants=[Own()])) as job:
        playing = asyncio.create_task(job.play(1, tasks_of(1, count=1)))
        await until(lambda: len(model.held) == 2)
        job.engine.listen(outcomes.append)
        await until(lambda: len(outcomes) >= 4)
        assert UNCHANGED not in outcomes
        model.release()
        await playing
