"""Recomputes logprobs with transformers: `python forward_pass.py FOLDER_OF_VERSION_0 ...`.

It reads sequences as JSON, and prints how far each trained token's logprob is from the one under
each version of the weights. It uses neither quiesce nor vLLM.
"""

import json
import sys

import torch
from transformers import AutoModelForCausalLM

ROUNDING = 1e-4  # Within this distance of top_p, rounding decides whether a token is kept.


def logprob(logits, token, temperature, top_k, top_p):
    best, tokens = (logits.double() / temperature).topk(top_k)
    probabilities = best.softmax(0)
    is_kept = probabilities.cumsum(0) - probabilities < top_p
    kept = dict(zip(tokens[is_kept].tolist(), best[is_kept].log_softmax(0).tolist(), strict=True))
    return kept.get(token, -torch.inf)


def differences(model, sequence):
    ids = sequence["ids"]
    logits = model(torch.tensor([ids])).logits[0]
    for position, reported, sampling in sequence["trained"]:
        given = logits[position - 1], ids[position], sampling["temperature"], sampling["top_k"]
        limits = sampling["top_p"] - ROUNDING, sampling["top_p"] + ROUNDING
        yield min(abs(logprob(*given, top_p) - reported) for top_p in limits)


if __name__ == "__main__":
    torch.set_grad_enabled(False)
    sequences = json.load(sys.stdin)
    models = [AutoModelForCausalLM.from_pretrained(folder) for folder in sys.argv[1:]]
    by_version = [
        [difference for sequence in sequences for difference in differences(model, sequence)]
        for model in models
    ]
    print(json.dumps(by_version))
