"""`TerminalAgent` in a `Job`, on overlay sandboxes. tests/terminal covers container engines."""

import asyncio
import contextlib
import json
import os
import signal

import pytest

from quiesce import Job, QuiesceError, Refused, Saved, TerminalAgent, harbor
from quiesce.cli import main
from tests.jobs import limited_agents, terminal_agents
from tests.jobs.model import until
from tests.jobs.support import descendants, finish, python, wait_until_gone
from tests.sandboxes import needs_bubblewrap
from tests.terminal.tasks import write_task

pytestmark = needs_bubblewrap
RANDOM = "cat /proc/sys/kernel/random/uuid"
FILES = (f"{RANDOM} | tee id", "echo once >> log", "cat id log")


@pytest.fixture
def job_of(model, tmp_path):
    (tmp_path / "image").mkdir()

    def job_of(function=terminal_agents.follow, workers=1, **options):
        agent = TerminalAgent(function, image=tmp_path / "image", **options)
        config = {"snapshot_attempt_interval_s": 3600}
        return Job(tmp_path / "job", agent=agent, model=model.url, config=config, workers=workers)

    return job_of


def task_of(*lines, **fields):
    return {"name": "task", "instruction": "\n".join(lines), **fields}


async def play(job, task):
    [[rollout]] = await job.play(1, [task])
    return rollout


async def hold(model, turn):
    model.holds = lambda _, at: at == turn
    await until(lambda: ("task", turn) in model.held)


async def restored(job_of, model, task, turns, save=Job.save, **options):
    """Save at each of these turns, end the job, and finish the rollout in a new job."""
    async with job_of(**options) as job:
        playing = asyncio.create_task(play(job, task))
        for turn in turns:
            await hold(model, turn)
            assert isinstance(await save(job), Saved)
        playing.cancel()
    await until(lambda: not model.held)
    model.release()
    async with job_of(**options) as job:
        return await play(job, task)


def repeated(model):
    return sorted(turn for _, turn in model.repeated)


def kill(prefix):
    pids = [pid for pid, name in descendants(os.getpid()).items() if name.startswith(prefix)]
    assert pids
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    wait_until_gone(pids)


async def test_a_blocking_function_gets_commands_files_and_a_shell(job_of):
    async with job_of(terminal_agents.use_everything) as job:
        rollout = await play(job, {})
    assert rollout.result["results"] == [
        [3, "éb\n"], [0, "\ufffd"], [1, "a b\n"],
        [0, ""], [1, "1 bytes\n1\n"], [0, ""], [7, "1\n"], [0, "new\n"],
    ]  # fmt: skip
    assert descendants(os.getpid()) == {}


async def test_a_command_whose_caller_is_cancelled_runs_once_and_ends_at_its_timeout(job_of):
    async with job_of(terminal_agents.abandon_a_command) as job:
        rollout = await play(job, {})
    assert rollout.result == {"log": "once\n", "shell": "new\n", "sandbox_restores": []}


@pytest.mark.parametrize("save", [Job.save, lambda job: job.engine.save_before(600)])
async def test_files_and_turns_survive_a_restore(job_of, model, tmp_path, save):
    rollout = await restored(job_of, model, task_of(*FILES), [2], save)
    first, _, last = rollout.result["seen"]
    assert (last, rollout.result["sandbox_restores"]) == (f"{first}\nonce", ["files"])
    assert (repeated(model), rollout.turns, len(rollout.trajectories)) == ([], 3, 1)
    assert await asyncio.to_thread(main, ["verify", str(tmp_path / "job")]) == 0


@pytest.mark.parametrize(
    ("value", "reexecute", "restores"),
    [
        (f"$({RANDOM})", False, ["files"]),
        ("7; sleep 600 & :", True, ["reexecution"]),
        (f"$({RANDOM}); sleep 600 & :", True, []),
        ("7; sleep 600 & :", False, []),
    ],
)
async def test_a_shell_with_a_job_continues_only_if_reexecution_gives_the_same_output(
    job_of, model, value, reexecute, restores
):
    task = task_of(f"A={value}; echo $A", "echo once >> log", "echo $A; cat log", shell=True)
    rollout = await restored(job_of, model, task, [2], reexecute=reexecute)
    first, _, last = rollout.result["seen"]
    assert (last, rollout.result["sandbox_restores"]) == (f"{first}\nonce", restores)
    assert (rollout.turns, len(rollout.trajectories)) == (3, 1)
    assert model.calls["task", 0] == 1
    assert model.calls["task", 1] == (1 if restores else 2)
    assert list(rollout.row["went_back_at"]) == ([] if restores else [1])


async def test_a_job_foresees_and_counts_the_turns_that_a_sandbox_loses(job_of, model):
    async with job_of() as job:
        playing = asyncio.create_task(play(job, task_of("sleep 600 &", *FILES)))
        await hold(model, 3)
        await job.save()
        assert (job.costs["would_continue"], job.costs["would_go_back"]) == (0, 1)
        playing.cancel()
    await until(lambda: not model.held)
    model.release()
    async with job_of() as job:
        await play(job, task_of("sleep 600 &", *FILES))
        assert job.costs["turns_redone/restore"] >= 2  # The held turn may have been played too.


async def test_a_save_does_not_wait_for_a_command(job_of):
    async with job_of() as job:
        playing = asyncio.create_task(play(job, task_of("sleep 600; echo once >> log; cat log")))
        await until(lambda: "sleep" in descendants(os.getpid()).values())
        assert not (await job.save()).left_out
        kill("sleep")
        assert (await playing).result["seen"][0].count("once") == 1


@pytest.mark.parametrize("victim", ["bwrap", "quiesce-termin", "agent/0"])
async def test_a_rollout_continues_when_its_sandbox_or_a_server_dies(job_of, model, victim):
    async with job_of() as job:
        playing = asyncio.create_task(play(job, task_of(*FILES)))
        await hold(model, 1)
        await job.save()
        await hold(model, 2)
        kill(victim)
        model.release()
        rollout = await playing
    first, _, last = rollout.result["seen"]
    assert (last, rollout.turns, len(rollout.trajectories)) == (f"{first}\nonce", 3, 1)
    assert set(repeated(model)) <= {2}


async def test_forks_share_the_files_and_the_shell_of_their_turn_and_nothing_later(job_of):
    lines = f"A=$({RANDOM}); echo $A", "echo $REPLY >> log", "echo $A; cat log"
    task = task_of(*lines, shell=True)
    async with job_of(forkable=True, workers=2) as job:
        parent = await play(job, task)
        forks = await job.fork(parent, turn=1, actions=["a", "b", "c"])
        forks += await job.fork(forks[0], turn=2, n=1)
    name = parent.result["seen"][0]
    assert [fork.result["seen"][2] for fork in forks] == [f"{name}\n{own}" for own in "abca"]


@pytest.mark.parametrize("has_server", [False, True])
async def test_a_fork_without_a_complete_state_is_refused(job_of, has_server):
    async with job_of(forkable=has_server) as job:
        parent = await play(job, task_of("sleep 600 &" if has_server else ":", *FILES))
        with pytest.raises(Refused) as refusal:
            await job.fork(parent, turn=1)
    assert refusal.value.code == "not_forkable"


def test_the_command_line_runs_and_forks_an_agent_with_an_image(model, tmp_path):
    (tmp_path / "image").mkdir()
    (tmp_path / "tasks.jsonl").write_text(json.dumps(task_of(*FILES)))
    run = "run tasks.jsonl --agent tests.jobs.terminal_agents:follow --image image --out out"
    for line in (f"{run} --forkable sandbox --model {model.url}", "fork out p0_g0 --turn 2 --json"):
        with python("-m", "quiesce", *line.split(), cwd=tmp_path) as process:
            code, out, err = finish(process)
        assert code == 0, err
    [fork] = json.loads(out)
    assert fork["result"]["seen"][2] == fork["result"]["seen"][0] + "\nonce"


async def test_a_crash_or_a_missing_image_ends_an_agent_that_catches_errors(model, tmp_path):
    (tmp_path / "image").mkdir()
    agent = TerminalAgent(terminal_agents.ignore_errors, image=f"{tmp_path}/{{image}}")
    tasks = [
        task_of(FILES[0], "test -e id && kill -9 $PPID", name="crash", image="image"),
        task_of("true", name="missing", image="missing"),
        task_of("true", image="image"),
    ]
    async with Job(
        tmp_path / "job", agent=agent, model=model.url, workers=1, on_error="return"
    ) as job:
        rollouts = [rollout for [rollout] in await job.play(1, tasks)]
    ends = [(rollout.end, rollout.turns) for rollout in rollouts]
    assert ends == [("crash", 2), ("task_error", 1), ("result", 1)]
    assert (repeated(model), len(rollouts[0].trajectories)) == ([], 1)


async def test_an_agent_is_verified_at_the_turn_limit(model, tmp_path):
    (tmp_path / "image").mkdir()
    for way in ("raise", "retry"):
        write_task(tmp_path / "tasks" / way, {"instruction.md": way})
    # An overlay has no room for the tests, so this is the reward that their verifier gives.
    options = {"image": tmp_path / "image", "verifier_error_reward": 0.5}
    agent = TerminalAgent(limited_agents.works_and_retries, **options)
    async with Job(
        tmp_path / "job", agent=agent, model=model.url, workers=1, max_turns=2, trained_models="*"
    ) as job:
        groups = await job.play(1, harbor.tasks(tmp_path / "tasks"))
    ended = [(it.end, it.turns, it.reward, it.result["limit"]) for [it] in groups]
    assert ended == [("result", 2, 0.5, "max_turns")] * 2


async def test_a_rollout_keeps_its_turn_while_the_engine_is_repaired(model, tmp_path):
    (tmp_path / "image").mkdir()
    agent = TerminalAgent(
        terminal_agents.ignore_errors, sandbox=terminal_agents.Repairable(tmp_path / "image")
    )
    task = task_of("echo done", engine=str(tmp_path / "engine"))
    async with Job(tmp_path / "job", agent=agent, model=model.url, workers=1) as job:
        with pytest.raises(QuiesceError, match="no daemon"):
            await play(job, task)
        (tmp_path / "engine").touch()
        assert (await play(job, task)).result["seen"] == ["done"]
    assert model.calls["task", 0] == 1
