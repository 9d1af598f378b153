"""A tiny language model in NumPy, and its GRPO update. It reads the last two tokens."""

import numpy as np

GUESSES = ["1", "2", "3", "4", "5", "6", "7"]
VOCABULARY = [*GUESSES, "start", "higher", "lower"]
WIDTH = 32
LEARNING_RATE = 5.0


def initial_weights():
    rng = np.random.default_rng(0)
    return {
        "last": rng.normal(0, 1, (len(VOCABULARY), WIDTH)),
        "before": rng.normal(0, 1, (len(VOCABULARY), WIDTH)),
        "head": np.zeros((WIDTH, len(GUESSES))),
    }


def forward(weights, before, last):
    """Return the hidden layer, and the probability of each guess after these two tokens."""
    hidden = np.tanh(weights["before"][before] + weights["last"][last])
    odds = np.exp(hidden @ weights["head"])
    return hidden, odds / odds.sum(-1, keepdims=True)


def grpo_update(weights, batch, rewards):
    """Return the weights after one step of gradient ascent. `rewards` has a row for each group."""
    baseline = np.mean(rewards, 1, keepdims=True)
    advantages = (rewards - baseline) / (np.std(rewards, 1, keepdims=True) + 1e-4)

    ids = batch["input_ids"]
    rows, columns = batch["loss_mask"].nonzero()
    sampled = ids[rows, columns]
    last = ids[rows, columns - 1]
    before = ids[rows, np.maximum(columns - 2, 0)]
    hidden, probabilities = forward(weights, before, last)

    advantage = advantages.ravel()[batch["row_indices"][rows]]
    ratio = probabilities[range(len(rows)), sampled] / np.exp(batch["logprobs"][rows, columns])
    is_clipped = np.where(advantage > 0, ratio > 1.2, ratio < 0.8)
    scale = advantage * ratio * ~is_clipped * LEARNING_RATE / len(rows)

    d_logits = scale[:, None] * (np.eye(len(GUESSES))[sampled] - probabilities)
    d_hidden = d_logits @ weights["head"].T * (1 - hidden**2)
    one_hot = np.eye(len(VOCABULARY))
    return {
        "last": weights["last"] + one_hot[last].T @ d_hidden,
        "before": weights["before"] + one_hot[before].T @ d_hidden,
        "head": weights["head"] + hidden.T @ d_logits,
    }
