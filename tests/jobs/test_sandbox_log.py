"""Terminals and programs continue from their job's log, without a snapshot of their work."""

import asyncio
import os
import shutil
import signal

import pytest
from attrs import evolve

from quiesce import Job, TerminalAgent
from quiesce.jobs.sandboxes import saves_memory
from quiesce.rollouts import read
from tests.features.agents import TURNS, program
from tests.jobs import terminal_agents
from tests.jobs.model import reply_to, until
from tests.jobs.support import descendants, wait_until_gone
from tests.sandboxes import needs_bubblewrap

pytestmark = needs_bubblewrap
RANDOM = "cat /proc/sys/kernel/random/uuid"
LARGE = "head -c 9000000 /dev/urandom > large; cksum large"


def job_in(folder, model, agent):
    config = {"snapshot_attempt_interval_s": 3600}
    return Job(folder, agent=agent, model=model.url, config=config, workers=1)


def has_logged(folder, text):
    return any(
        text in path.read_bytes() for path in (folder / ".rows").rglob("*") if path.is_file()
    )


async def interrupted(tmp_path, model, agent, task, *, turn, point, victim):
    """Lose the job or one server in a turn, once the log has the text `point`. Finish the task."""
    folder = tmp_path / "job"
    async with job_in(folder, model, agent) as job:
        model.holds = lambda _, at: at == turn
        playing = asyncio.create_task(job.play(1, [task]))
        await until(lambda: model.held and has_logged(folder, point))
        if victim != "job":
            pids = [
                pid for pid, name in descendants(os.getpid()).items() if name.startswith(victim)
            ]
            os.kill(pids[0], signal.SIGKILL)
            wait_until_gone(pids[:1])
            model.release()
            [[rollout]] = await playing
            return rollout
        crashed = shutil.copytree(folder, tmp_path / "crashed")
        playing.cancel()
    [logged] = await asyncio.to_thread(lambda: list(read(crashed)))
    assert logged.turns == turn
    await until(lambda: not model.held)
    model.release()
    async with job_in(crashed, model, agent) as job:
        [[rollout]] = await job.play(1, [task])
        return rollout


@pytest.mark.parametrize("victim", ["job", "quiesce-termin", "agent/0"])
@pytest.mark.parametrize(
    "lines",
    [
        (f"A=$({RANDOM}); echo $A", "echo once >> log", "echo $A; cat log"),
        (f"{LARGE}; rm -f log", "echo once >> log", "cksum large; cat log"),
        (RANDOM + " | tee id", "(sleep 0.3; echo once >> log) >/dev/null 2>&1 &", "cat id log"),
    ],
    ids=["shell", "large file", "short process"],
)
async def test_a_terminal_repeats_no_command_and_no_reply(model, tmp_path, lines, victim):
    (tmp_path / "image").mkdir()
    agent = TerminalAgent(terminal_agents.follow, image=tmp_path / "image")
    task = {"name": "task", "instruction": "\n".join(lines), "shell": True}
    point = b'"point":{"commands":2,'
    rollout = await interrupted(tmp_path, model, agent, task, turn=2, point=point, victim=victim)
    first, _, last = rollout.result["seen"]
    assert last == f"{first}\nonce"
    assert (rollout.turns, list(rollout.row["went_back_at"])) == (3, [])
    assert [model.calls["task", turn] for turn in (0, 1)] == [1, 1]


@pytest.mark.parametrize("victim", ["job", "agent/0"])
async def test_a_program_repeats_no_command_and_no_reply(model, tmp_path, victim):
    agent = program(tmp_path / "image")
    agent = evolve(agent, options={**agent.options, "keep_save_points": None})
    # Each turn has two entries in the journal: a model call and a command.
    point = b'"open_calls":[7]'
    rollout = await interrupted(
        tmp_path, model, agent, {"name": "task"}, turn=3, point=point, victim=victim
    )
    texts = ["task"]
    total = 0
    for _ in range(TURNS):
        texts.append(reply_to(texts))
        total += int(texts[-1])
        texts.append(f"={total}")
    assert (rollout.reward, rollout.turns, len(rollout.trajectories)) == (total, TURNS, 1)
    assert [model.calls["task", turn] for turn in range(3)] == [1, 1, 1]


@pytest.mark.parametrize(
    ("sandbox", "has_memory"), [(None, False), ("docker", False), ("gvisor", True)]
)
def test_only_sandboxes_that_save_memory_need_periodic_saves(sandbox, has_memory):
    assert saves_memory(sandbox) == has_memory
