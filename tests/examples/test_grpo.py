"""`make look` learns, keeps all received replies, and prints what the README shows."""

import re
import runpy
import subprocess
import sys

import numpy as np
import pytest

from tests.docs.snippets import snippets
from tests.examples.program import EXAMPLES
from tests.fresh import REPOSITORY


def without_numbers(line):
    return re.sub(r"[\d#. ]+", " ", line)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_killed_training_learns_and_equals_the_plain_loop(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    done = subprocess.run(
        [sys.executable, EXAMPLES / "grpo" / "look.py"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "version -1" not in done.stderr

    rewards = [float(reward) for reward in re.findall(r"reward ([\d.]+)", done.stdout)]
    assert np.mean(rewards[-3:]) > np.mean(rewards[:3]) + 0.15
    assert done.stdout.count("SIGKILL") == 2
    [repeated] = re.findall(r"turns repeated +(\d+) that were in flight, and 0 others", done.stdout)
    [(generated, needed)] = re.findall(
        r"turns generated +(\d+) with two kills, (\d+) ", done.stdout
    )
    assert int(generated) == int(needed) + int(repeated)

    # Another processor may round differently, and so play other games.
    [shown] = [one.text for one in snippets(REPOSITORY / "README.md") if one.language == "text"]
    printed = set(map(without_numbers, done.stdout.splitlines()))
    assert {without_numbers(line) for line in shown.splitlines() if "..." not in line} <= printed


def test_the_update_follows_the_gradient_of_the_grpo_objective():
    policy = runpy.run_path(str(EXAMPLES / "grpo" / "policy.py"))
    rng = np.random.default_rng(0)
    weights = {name: rng.normal(0, 0.2, w.shape) for name, w in policy["initial_weights"]().items()}
    rewards = np.array([[1.0, 0.0, 0.0, 1.0]])
    batch = {
        "input_ids": rng.integers(0, 7, (4, 4)),
        "loss_mask": np.tile([0, 0, 0, 1], (4, 1)),
        "logprobs": np.zeros((4, 4)),
        "row_indices": np.arange(4),
    }

    def probabilities(weights):
        _, before, last, sampled = batch["input_ids"].T
        return policy["forward"](weights, before, last)[1][range(4), sampled]

    # The first ratio is 1.5 with a positive advantage, so it is clipped and has no gradient.
    old = probabilities(weights) / [1.5, 1.5, 1.0, 0.9]
    batch["logprobs"][:, 3] = np.log(old)

    def objective(weights):
        ratio = probabilities(weights) / old
        advantage = 2 * rewards[0] - 1
        return np.minimum(ratio * advantage, ratio.clip(0.8, 1.2) * advantage).mean()

    updated = policy["grpo_update"](weights, batch, rewards)
    for name, array in weights.items():
        nudge = rng.normal(0, 1e-6, array.shape)
        gain = objective(weights | {name: array + nudge}) - objective(weights)
        gradient = (updated[name] - array) / policy["LEARNING_RATE"]
        assert (gradient * nudge).sum() == pytest.approx(gain, rel=0.01)
