"""A job's logprobs are those that its tokens were sampled with (make test-weight-updates)."""

import json
import subprocess
from pathlib import Path

import httpx
import pytest

from tests.jobs.support import finish, python
from tests.model_servers.servers import ENVIRONMENT, WITH_TORCH, Servers, chosen
from tests.vllm.support import LIMIT_S, LONG, MESSAGES, TOLERANCE, job, kill_job
from tests.vllm.updating_trainer import SAMPLING

PYTHON = WITH_TORCH / "bin" / "python"
# On a CPU, vLLM's reload_weights does not update an output layer that is tied to the embeddings.
UNTIED_MODELS = """
import sys, torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer
source, *folders = sys.argv[1:]
heads = {"num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 32}
config = AutoConfig.from_pretrained(source, tie_word_embeddings=False, **heads)
config.initializer_range = 0.1
for seed, folder in enumerate(folders):
    torch.manual_seed(seed)
    model = AutoModelForCausalLM.from_config(config)
    model.generation_config.update(do_sample=True, temperature=0.6, top_k=20)
    model.save_pretrained(folder)
    AutoTokenizer.from_pretrained(source).save_pretrained(folder)
"""
pytestmark = [
    pytest.mark.timeout(2 * LIMIT_S),
    pytest.mark.skipif("vllm" not in chosen(), reason="run by make test-vllm"),
]


def killed_and_restarted(folder, url, checkpoints):
    """Return the rollouts of step 1, and those of step 2, which an update and a kill interrupt."""
    command = "-m", "tests.vllm.updating_trainer", url, *checkpoints
    with python(*command, cwd=folder) as process:
        first = process.stdout.readline()
        assert first, process.stderr.read()
        kill_job(process)
    httpx.post(f"{url}/resume", timeout=LIMIT_S).raise_for_status()
    with python(*command, cwd=folder) as process:
        status, second, log = finish(process)
    assert status == 0, log
    assert "logprobs" not in log
    return json.loads(first), json.loads(second)


def forward_pass(sequences, checkpoints):
    script = Path(__file__).with_name("forward_pass.py")
    command = [PYTHON, "-P", script, *checkpoints]
    output = subprocess.check_output(command, input=json.dumps(sequences).encode(), env=ENVIRONMENT)
    return json.loads(output)


def test_a_forward_pass_reproduces_a_job_with_a_kill_and_an_update(tmp_path):
    checkpoints = [tmp_path / "version0", tmp_path / "version1"]
    command = [PYTHON, "-c", UNTIED_MODELS, WITH_TORCH / "model", *checkpoints]
    subprocess.run(command, env=ENVIRONMENT, check=True)
    with Servers(tmp_path, LONG) as servers:
        first, second = killed_and_restarted(tmp_path, servers.url("processed"), checkpoints)
    assert any(any(rollout["restored_at"]) for rollout in second)
    assert any(-1 in rollout["policy_version"] for rollout in second)  # A reply has both versions.
    rollouts = first + second
    assert {mode for one in rollouts for mode in json.loads(one["logprobs_mode"])} == {"processed"}

    sequences = [sequence for rollout in rollouts for sequence in rollout["sequences"]]
    used = [sampling for sequence in sequences for *_, sampling in sequence["trained"]]
    assert all(sampling.items() >= (SAMPLING | {"top_k": 20}).items() for sampling in used)
    versions = [version for sequence in sequences for version in sequence["versions"]]
    assert set(versions) == {0, 1}
    assert len(versions) == sum(sum(rollout["choice_lengths"]) for rollout in rollouts)

    differences = forward_pass(sequences, checkpoints)
    own = [differences[version][index] for index, version in enumerate(versions)]
    other = [differences[1 - version][index] for index, version in enumerate(versions)]
    print(f"{len(own)} tokens, {sum(versions)} of version 1. Largest difference: {max(own):.1e}")
    assert max(own) < TOLERANCE
    assert sum(difference > TOLERANCE for difference in other) > 0.99 * len(other)


async def test_raw_logprobs_are_recorded_and_cause_a_warning(tmp_path, worker, caplog):
    body = {"messages": MESSAGES, "max_tokens": 1, "temperature": 0.5}
    async with job(tmp_path, worker.base_url, check_logprobs=True) as (_, play, _):
        _, row = await play(body)
    assert row["logprobs_mode"] == "raw"
    assert "--logprobs-mode processed_logprobs" in caplog.text
