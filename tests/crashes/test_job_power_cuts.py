"""After a power cut at any write, a real job gives right samples, and repeats only its last second.

The model and an attached tool run elsewhere, so they outlive the cut.
"""

import copy
import json
import random
import time

import pytest

from quiesce.rollouts import read
from tests import sampling
from tests.crashes.file_systems import on_each
from tests.jobs import attached_agents
from tests.jobs.agents import TOOL
from tests.jobs.model import Model, served, wait_until
from tests.jobs.support import expected, finish, python, tasks_of

pytestmark = pytest.mark.timeout(7200)  # This allows for running all cases.

TRAINED = [
    [[expected(task, 0), expected(task, 1)] for task in tasks_of(step)] for step in (1, 2, 3, 4)
]
IDLE_S = 3  # Linux itself would write the log only after 30 s.
SESSIONS = ["id", "id keyed", "id late", "header", "header keyed", "header lenient"]


def run(*arguments, cwd, meanwhile=lambda: None):
    """Run Python to its end, and return its output."""
    with python(*arguments, cwd=cwd, env={"WRITES_AHEAD": "1"}) as process:
        meanwhile()
        code, output, log = finish(process)
    assert code == 0, log
    return output


def train(model, folder, kind="blocking", **options):
    """Run the trainer to its end, and return all that it has trained on."""
    run("-m", "tests.jobs.trainer", model.url, kind, cwd=folder, **options)
    return json.loads((folder / "weights.json").read_text())


def some_states(disk, sample):
    return sample(list(disk.states(random.Random(sampling.name()))), 2)


@on_each("power cuts of a job")
def test_a_job_continues_after_a_power_cut(disk, sample, tried):
    safe_at = {}  # For each reply, the disk's position from which a power cut must not lose it.

    def note_safe(calls):
        safe_at.update({call: disk.now() for call in calls if call not in safe_at})

    def note_request(prompt, turn):
        note_safe([call for call in model.calls if call[0][:2] < prompt[:2]])  # of earlier steps
        return prompt.startswith("s3") and turn == 2

    def idle_in_step_3():
        wait_until(lambda: len(model.held) == 4)
        time.sleep(IDLE_S)
        note_safe(model.calls)
        model.release()

    with disk, Model().running() as model:
        model.holds = note_request
        assert train(model, disk.live, meanwhile=idle_in_step_3) == TRAINED
        disk.unplug()
        after_step_1_and_idling = min(safe_at.values()), max(safe_at.values())
        for state in [*some_states(disk, sample), *map(disk.worst_at, after_step_1_and_idling)]:
            tried()
            model.calls.clear()
            with disk.after(state) as live:
                assert train(model, live) == TRAINED, state
            safe = {call for call, at in safe_at.items() if at <= state.at}
            assert not safe & model.calls.keys(), state


@on_each("power cuts of a stream")
def test_a_stream_trains_on_each_task_once(disk, sample, tried):
    def groups_in(steps):
        return sorted((group for step in steps for group in step), key=str)

    with disk, Model().running() as model:
        assert groups_in(train(model, disk.live, "stream")) == groups_in(TRAINED)
        disk.unplug()
        for state in some_states(disk, sample):
            tried()
            with disk.after(state) as live:
                assert groups_in(train(model, live, "stream")) == groups_in(TRAINED), state


@on_each("power cuts of a run")
def test_a_run_has_each_result_once_and_its_conversation(disk, sample, tried, tmp_path):
    tasks = tasks_of(1, 6)
    (tmp_path / "tasks.jsonl").write_text("".join(f"{json.dumps(task)}\n" for task in tasks))
    wanted = {
        (index, number): expected(task, number)["reward"]
        for index, task in enumerate(tasks)
        for number in range(2)
    }

    def run_and_check(out):
        command = (
            f"-m quiesce run tasks.jsonl --agent tests.jobs.agents:add_up -n 2 --concurrency 4 "
            f"--tool {TOOL}=tests.jobs.agents:counter --model {model.url} --out {out}"
        )
        run(*command.split(), cwd=tmp_path)
        results = list(map(json.loads, (out / "results.jsonl").read_text().splitlines()))
        rewards = [((it["task_index"], it["sample"]), it["reward"]) for it in results]
        assert sorted(rewards) == sorted(wanted.items())
        archived = {it.rollout_id: it.result["reward"] for it in read(out) if it.finished}
        assert {it["id"]: it["reward"] for it in results}.items() <= archived.items()

    with disk, Model().running() as model:
        run_and_check(disk.live / "run")
        disk.unplug()
        for state in some_states(disk, sample):
            tried()
            with disk.after(state) as live:
                run_and_check(live / "run")


@on_each("power cuts with attached sessions")
def test_an_attached_session_gets_each_call_once(disk, sample, tried):
    service = attached_agents.Service()
    sessions_at = {0: ({}, {})}  # what the service had last while the disk was at each position
    between_calls = {}  # the disk's position when each rollout waited for its third reply

    async def app(scope, receive, send):
        async def note_and_send(message):
            sessions_at[disk.now()] = copy.deepcopy((service.sessions, service.by_key))
            await send(message)

        await service.app(scope, receive, note_and_send)

    def note_request(kind, turn):
        if turn == 2:
            between_calls.setdefault(kind, disk.now())
        return turn == 2 and len(between_calls) < len(SESSIONS)

    def play(folder):
        """Check the rewards, and return the rollouts that have needed a new session."""
        code = f"import {attached_agents.__name__} as it; it.main({SESSIONS})"
        rows = json.loads(run("-c", code, model.url, strict, lenient, cwd=folder))
        assert {kind: row["reward"] for kind, row in rows.items()} == dict.fromkeys(SESSIONS, 1)
        return {kind for kind, row in rows.items() if row["ran_again"]}

    with disk, Model().running() as model, served(app) as strict, served(app) as lenient:
        model.holds = note_request
        assert not play(disk.live)
        model.release()
        disk.unplug()
        history = dict(sessions_at)
        while_waiting = disk.worst_at(max(between_calls.values()))
        for state in [*some_states(disk, sample), while_waiting]:
            tried()
            at = max(position for position in history if position <= state.at)
            service.sessions, service.by_key = copy.deepcopy(history[at])
            with disk.after(state) as live:
                ran_again = play(live)
        assert ran_again == set()  # No call to a session was in flight.
