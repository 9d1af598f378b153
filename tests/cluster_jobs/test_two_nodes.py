"""Jobs on a head and a worker node, with snapshots on the trainer's disk only."""

import json
import shutil
import signal
import subprocess
from pathlib import Path

import httpx
import pytest

from quiesce.jobs.launching import loaded_code
from quiesce.rollouts import read
from tests.cluster_jobs.nodes import APPENDER, GCS_PORT, RELAY, Trainer
from tests.fresh import REPOSITORY
from tests.jobs.agents import TOOL
from tests.jobs.model import wait_until
from tests.jobs.support import expected, tasks_of, wait_until_gone

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

TASKS = tasks_of(1, 4, turns=4)
RESULTS = [expected(task, generation) for task in TASKS for generation in range(2)]


@pytest.fixture(scope="module", autouse=True)
def worker(cluster):
    cluster.start(2)
    return cluster.nodes[1]


@pytest.fixture
def start(cluster, model, tmp_path):
    """Yield a function that starts trainers on one folder. No server may outlive them."""
    trainers = []

    def start(options="workers=2"):
        trainers.append(Trainer(cluster, tmp_path.name, model, options))
        return trainers[-1]

    yield start
    for trainer in trainers:
        trainer.finish()
    wait_until(lambda: not cluster.servers())


def play_two_turns(trainer, model):
    model.holds = lambda _, turn: turn >= 2
    trainer.call(f"play({TASKS})")
    wait_until(lambda: trainer.call("save()") == [2] * len(RESULTS))


def play_the_rest(trainer, model):
    model.release()
    assert [sample["result"] for sample in trainer.call("played()")] == RESULTS
    assert not [turn for _, turn in model.repeated if turn < 2]


def kill(trainer, cluster, model):
    trainer.send("crash()")
    trainer.wait()
    wait_until(lambda: not (cluster.servers() or model.held))


def test_the_job_survives_killed_relays_during_a_step_and_a_weight_update(cluster, model, start):
    play_two_turns(trainer := start(), model)
    for node in cluster.nodes:
        node.signal(RELAY, signal.SIGKILL)
    play_the_rest(trainer, model)

    cluster.node_of("policy/0").signal(RELAY, signal.SIGKILL)
    assert trainer.call("update_weights()") == "paused"
    cluster.node_of("policy/1").signal(RELAY, signal.SIGKILL)
    trainer.call("")
    trainer.call(f"play({tasks_of(2, 4)})")
    assert {v for sample in trainer.call("played()") for v in sample["policy_version"]} == {1}
    assert trainer.finish() == 0


def test_turns_continue_while_the_trainer_holds_the_gil(model, start):
    model.holds = lambda _, turn: turn >= 1
    trainer = start()
    trainer.call(f"play({TASKS})")
    wait_until(lambda: len(model.held) == len(RESULTS))
    assert trainer.call("hold_gil()") == "holding"
    model.release()
    wait_until(lambda: model.calls.total() == 4 * len(RESULTS))
    trainer.call("")
    play_the_rest(trainer, model)


def test_the_trainer_writes_the_log_if_ray_cannot_use_its_folder(cluster, model, start):
    play_two_turns(trainer := start("**as_another_user(workers=2)"), model)
    wait_until(lambda: not cluster.head.runs(APPENDER))
    play_the_rest(trainer, model)


def test_a_killed_appender_costs_no_turn(cluster, model, start):
    play_two_turns(trainer := start(), model)
    cluster.head.signal(APPENDER, signal.SIGSTOP)
    model.release()
    wait_until(lambda: model.calls.total() == 3 * len(RESULTS))
    cluster.head.signal(APPENDER, signal.SIGKILL)
    play_the_rest(trainer, model)
    assert not model.repeated


def test_replaced_servers_that_keep_running_change_no_result(cluster, model, start):
    extra = cluster.add_node()
    play_two_turns(trainer := start("workers=3"), model)
    others, servers = cluster.nodes[:2], cluster.servers()
    # While stopped, Ray cannot end this node's servers, which can still reach all other servers.
    for name in ("raylet", RELAY):
        extra.signal(name, signal.SIGSTOP)
    wait_until(lambda: {name for node in others for name in node.servers()} == servers)
    play_the_rest(trainer, model)
    assert extra.servers()
    extra.power_off()
    cluster.nodes.remove(extra)


def test_workers_are_removed_and_added_while_rollouts_play(cluster, model, start):
    def agents():
        return {name for name in cluster.servers() if name.startswith("agent/")}

    play_two_turns(trainer := start(), model)
    trainer.call("job.resize(1)")
    wait_until(lambda: agents() == {"agent/0"})
    short = tasks_of(9, 8, turns=1)
    evaluated = trainer.call(f"evaluate({short})")
    assert [sample["result"] for sample in evaluated] == [expected(task, 0) for task in short]
    trainer.call("job.resize(3)")
    play_the_rest(trainer, model)

    play_two_turns(trainer, model)
    placed = trainer.call("[it.server for it in job._running.source.rl.ledger.entries()][-8:]")
    assert set(placed) == agents() == {"agent/0", "agent/1", "agent/2"}


def test_every_port_needs_the_token_which_is_in_no_command_line_or_file(cluster, model, start):
    play_two_turns(trainer := start(), model)
    token = trainer.call("job._runtime.launcher._settings.token").encode()
    urls = trainer.call("[it.url for it in job._runtime.launcher._addresses.values() if it.url]")
    with httpx.Client(timeout=None, trust_env=False) as client:
        assert [client.post(f"{url}/add").status_code for url in urls] == [401] * 5
    for node in cluster.nodes:
        files = [f"/proc/{pid}/{it}" for pid in node.processes() for it in ("cmdline", "environ")]
        search = ["grep", "-rlsF", "-f", "-", *files, f"{node.disk}/", node.log]
        assert not subprocess.run(search, input=token, capture_output=True, check=False).stdout


def test_quiesce_run_continues_after_a_kill(cluster, model, worker):
    folder = cluster.project("batch")
    (folder / "tasks.jsonl").write_text("".join(f"{json.dumps(task)}\n" for task in TASKS))
    command = (
        f"quiesce run tasks.jsonl --agent agents:add_up --tool {TOOL}=agents:counter -n 2 "
        f"--out run --model {model.url} --workers 2 --ray {cluster.head.address}:{GCS_PORT}"
    ).split()
    model.holds = lambda _, turn: turn >= 2
    cluster.head.run(*command, cwd="batch")
    wait_until(lambda: len(model.held) == len(RESULTS))
    assert worker.servers()
    cluster.head.signal("quiesce", signal.SIGKILL)
    wait_until(lambda: not (cluster.servers() or model.held))

    model.release()
    assert cluster.head.run(*command, cwd="batch").wait() == 0, cluster.head.log.read_text()
    lines = map(json.loads, (folder / "run/results.jsonl").read_text().splitlines())
    assert sorted(line["reward"] for line in lines) == sorted(it["reward"] for it in RESULTS)
    assert not model.repeated
    assert not list(worker.disk.glob("quiesce-relays-*/*"))
    assert "agents.py" in loaded_code.read_list(folder / "run" / loaded_code.FILE)


@pytest.mark.parametrize("store", ["disk", "bucket"])
def test_a_program_gets_its_large_file_back(store, cluster, model, start, tmp_path):
    (tmp_path / "agent.py").write_text(Path(__file__).with_name("program.py").read_text())
    agent = f"'python3 agent.py {{name}}', image='{tmp_path}', check='sha256sum -c sum'"
    options = f"agent=quiesce.CommandAgent({agent}), tools=None, group_size=1"
    options += f", {cluster.start_bucket()}" if store == "bucket" else ""
    model.holds = lambda _, turn: turn >= 2
    (trainer := start(options)).call(f"play({TASKS[:1]})")
    wait_until(lambda: trainer.call("save()") == [2])
    assert trainer.finish() == 0
    if store == "bucket":
        shutil.rmtree(trainer.root)

    wait_until(lambda: not model.held)
    model.release()
    (trainer := start(options)).call(f"play({TASKS[:1]})")
    [sample] = trainer.call("played()")
    assert (sample["reward"], sample["result"]["code"]) == (1.0, 0)
    assert not model.repeated


def test_a_bucket_has_the_rollouts_of_a_worker_that_was_blocked_in_a_save(cluster, model, start):
    options = f"workers=2, {cluster.start_bucket('blocked')}"
    model.holds = lambda _, turn: turn >= 2
    (trainer := start(options)).call(f"play({TASKS})")
    wait_until(lambda: len(model.held) == len(RESULTS))
    cluster.node_of("agent/1").signal("agent/1", signal.SIGSTOP)
    assert trainer.call("save()") == [2] * len(RESULTS)
    kill(trainer, cluster, model)

    shutil.rmtree(trainer.root)
    (trainer := start(options)).call(f"play({TASKS})")
    play_the_rest(trainer, model)


def test_kills_repeat_no_finished_reply_without_a_shared_folder(cluster, model, start, worker):
    """Each kill comes after a turn that no snapshot has. The node's disk goes with its relay."""

    def play_until(last_turn):
        model.holds = lambda _, turn: turn >= last_turn
        wait_until(lambda: sum(turn == last_turn for _, turn in [*model.held]) == len(RESULTS))

    model.holds = lambda *_: True
    (trainer := start()).call(f"play({TASKS})")
    snapshots = set(trainer.root.glob("snapshot_*"))
    play_until(1)
    servers = [pid for pid, name in worker.processes().items() if "/" in name]
    requests = len(model.requests)
    worker.signal(RELAY, signal.SIGKILL)
    wait_until_gone(servers)
    wait_until(lambda: len(model.requests) > requests)  # Their calls in flight are sent again.
    play_until(2)
    assert set(trainer.root.glob("snapshot_*")) == snapshots
    kill(trainer, cluster, model)

    (trainer := start()).call(f"play({TASKS})")
    play_until(3)
    cluster.head.signal(APPENDER, signal.SIGKILL)
    kill(trainer, cluster, model)

    (trainer := start()).call(f"play({TASKS})")
    play_the_rest(trainer, model)
    assert sorted(model.calls.values()) == [1] * 4 * len(RESULTS)


def test_a_job_with_a_shared_folder_survives_a_killed_relay(model, start, tmp_path, worker):
    cluster = "quiesce.RayCluster(shared_folder=True, cpus_per_worker=0.5)"
    play_two_turns(trainer := start(f"folder='{tmp_path}', cluster={cluster}, workers=2"), model)
    worker.signal(RELAY, signal.SIGKILL)
    play_the_rest(trainer, model)


def test_a_module_missing_on_the_nodes_is_reported_at_startup(cluster, start):
    assert start("agent='nowhere:agent'").wait() == 1
    error = cluster.head.log.read_text().rpartition("JobError")[2]
    assert "nowhere" in error
    assert "runtime_env" in error


def test_the_kuberay_example_saves_when_every_node_gets_sigterm(cluster, model, tmp_path):
    """This test comes last, because it ends the cluster."""
    shutil.copytree(REPOSITORY / "examples/launchers", cluster.head.disk / "app")
    model.holds = lambda _, turn: turn >= 2
    command = f"python app/train.py data --model {model.url}/v1 --ray --workers 2 --save-every 1h"
    trainer = cluster.head.run(*command.split(), "--grace-s=200")
    wait_until(lambda: len(model.held) == 4)
    for node in cluster.nodes:
        node.terminate_ray()
    assert trainer.wait() != 0
    rollouts = read(shutil.copytree(cluster.head.disk / "data/rollouts", tmp_path / "copy"))
    assert [it.turns for it in rollouts if not it.finished] == [2] * 4
    assert list((tmp_path / "copy").glob("snapshot_*/data_plane/journal_lines*"))  # not only a tail
