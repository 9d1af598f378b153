"""examples/textarena trains on tokens that are true to their labels (make test-vllm-trainer)."""

import contextlib
import json
import os
import shutil
import subprocess
import time
from itertools import compress
from statistics import median

import pytest

from quiesce.demo.processes import ProcessGroup, free_ports
from quiesce.rollouts import read
from tests.fresh import REPOSITORY
from tests.jobs.support import descendants, wait_until_gone
from tests.model_servers.servers import (
    CPU_VLLM,
    ENVIRONMENT,
    HOST,
    WITH_TORCH,
    Program,
    Servers,
    chosen,
)

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TOLERANCE = 2e-4  # Two implementations in float32 differ by rounding.
PYTHON = str(WITH_TORCH / "bin" / "python")
WITH_EXAMPLE = ENVIRONMENT | {"PYTHONPATH": f"{REPOSITORY}:{REPOSITORY / 'examples/textarena'}"}
pytestmark = [
    pytest.mark.timeout(2400),
    pytest.mark.skipif("vllm" not in chosen(), reason="run by make test-vllm-trainer"),
]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The working directory of all processes. Its gigabytes of weights are deleted afterwards."""
    monkeypatch.chdir(tmp_path)
    yield tmp_path
    for path in [*tmp_path.glob("version_*"), tmp_path / "run" / "model"]:
        shutil.rmtree(path, ignore_errors=True)
    for path in tmp_path.glob("run/step_*.pt"):
        path.unlink()


def vllm(port):
    """Return the command of the example's README."""
    arguments = [
        *(f"--model={MODEL}", "--served-model-name=policy", f"--host={HOST}", f"--port={port}"),
        *("--enable-scale-out", "--logprobs-mode=processed_logprobs", "--generation-config=vllm"),
        *("--dtype=float32", "--enforce-eager", "--max-model-len=1024"),
    ]
    env = CPU_VLLM | {"VLLM_SERVER_DEV_MODE": "1"}
    return Program("vllm.entrypoints.launchers.api_server.entry", arguments, env, WITH_TORCH)


@contextlib.contextmanager
def trainer(folder, port, *options):
    arguments = [
        *(f"--url=http://{HOST}:{port}", "--agent=tests.textarena.held_agent:play"),
        *("--tasks=1", "--group-size=4", "--eval-tasks=1", *options),
    ]
    group, module = ProcessGroup(folder), "tests.textarena.recording_trainer"
    try:
        yield group.start("trainer", module, *arguments, env=WITH_EXAMPLE, python=PYTHON)
    finally:
        group.kill()


def log(folder):
    return (folder / "trainer.log").read_text()


def wait_for_a_turn(folder, process, step):
    """Wait until the job's log has a turn of the rollout that the step holds."""
    held = {"seed": step * 1_000_000, "generation": 0}
    while True:
        assert process.poll() is None, log(folder)
        with contextlib.suppress(ValueError, FileNotFoundError):  # The job has not started yet.
            if any(one.task == held and one.turns for one in read(folder / "run" / "job")):
                return
        time.sleep(0.5)


def trained(folder):
    return [json.loads(line) for line in (folder / "trained.jsonl").read_text().splitlines()]


def check_logprobs(folder):
    """Compare each trained token with the weights of its label, and with their neighbours."""
    by_label = {}
    for batch in trained(folder):
        assert batch["errors"] == []
        sequences = batch["sequences"]
        labels = {n for one in sequences for n in compress(one["policy_versions"], one["mask"])}
        assert labels == {batch["step"] - 1}
        # A step that is trained again must have the same samples.
        assert by_label.setdefault(batch["step"] - 1, sequences) == sequences
    pairs = [(label, n) for label in by_label for n in (label, label - 1, label + 1) if n >= 0]
    work = [(f"version_{version}", by_label[label]) for label, version in pairs]
    command = [PYTHON, "-m", "tests.textarena.forward_pass"]
    env = os.environ | ENVIRONMENT | {"HF_HUB_DISABLE_PROGRESS_BARS": "1"}
    output = subprocess.check_output(command, input=json.dumps(work), text=True, env=env)
    results = dict(zip(pairs, json.loads(output), strict=True))

    print("label  weights  tokens  median gap  largest gap")
    for (label, version), gaps in results.items():
        print(f"{label:5}  {version:7}  {len(gaps):6}  {median(gaps):10.1e}  {max(gaps):11.1e}")
    for (label, version), gaps in results.items():
        if version == label:
            assert max(gaps) < TOLERANCE
        else:
            assert median(gaps) > TOLERANCE, "Most tokens would pass with the wrong label."
            assert max(gaps) > 50 * TOLERANCE


def test_labels_are_true_after_a_kill_of_vllm_and_a_kill_of_the_trainer(folder):
    [port] = free_ports(1)
    options = "--steps=4", "--checkpoint-every=2"
    for step in (2, 4):
        (folder / f"hold_{step}").touch()
    with Servers(folder, max_tokens=8) as servers:
        servers.enter_context(servers.running("vllm", vllm(port), port))
        with trainer(folder, port, *options) as process:
            # vLLM has version 1 when it is killed, and comes back with version 0.
            wait_for_a_turn(folder, process, step=2)
            servers.kill("vllm")
            (folder / "hold_2").unlink()
            servers.enter_context(servers.running("vllm", vllm(port), port))

            # The trainer loses version 3, and must reach it again from the checkpoint of step 2.
            wait_for_a_turn(folder, process, step=4)
            workers = descendants(process.pid)
            process.kill()
            wait_until_gone(workers)
        (folder / "hold_4").unlink()
        with trainer(folder, port, *options) as process:
            assert process.wait() == 0, log(folder)

    print(f"\n{log(folder)}")
    check_logprobs(folder)
    assert "Pushing the weights of step 1 again" in log(folder)
    assert "evaluation after step 4" in log(folder)
    batches = trained(folder)
    assert [batch["step"] for batch in batches] == [1, 2, 3, 3, 4]
    assert batches[-1]["rolled_back"], "No turn of step 4 has survived the kill."
    assert [path.name for path in folder.glob("run/step_*.pt")] == ["step_4.pt"]


def test_labels_are_true_on_the_server_for_laptops(folder):
    """This model is small and random, because the other test has the real one."""
    [port] = free_ports(1)
    model = f"--model={WITH_TORCH / 'model'}"
    program = Program("serve", [model, f"--port={port}"], WITH_EXAMPLE, WITH_TORCH)
    with (
        Servers(folder, max_tokens=8).running("serve", program, port),
        trainer(folder, port, model, "--steps=2", "--lr=1e-2") as process,
    ):
        assert process.wait() == 0, log(folder)
    print(f"\n{log(folder)}")
    check_logprobs(folder)
