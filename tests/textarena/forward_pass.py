"""Recomputes logprobs in torch, with no code of quiesce, vLLM or the trainer.

It reads a list of `[folder, sequences]` as JSON. For each folder, it prints how far the logprob
of each trained token is from the one under the weights in that folder.
"""

import json
import sys

import torch
from transformers import AutoModelForCausalLM


def gaps(model, sequence):
    completion = sequence["completion_ids"]
    ids = torch.tensor([sequence["prompt_ids"] + completion[:-1]])
    logprobs = model(ids, logits_to_keep=len(completion)).logits[0].log_softmax(-1)
    tokens = zip(logprobs, completion, sequence["logprobs"], sequence["mask"], strict=True)
    return [abs(row[token].item() - served) for row, token, served, mask in tokens if mask]


if __name__ == "__main__":
    torch.set_grad_enabled(False)
    results = []
    for folder, sequences in json.load(sys.stdin):
        model = AutoModelForCausalLM.from_pretrained(folder)
        results.append([gap for sequence in sequences for gap in gaps(model, sequence)])
    print(json.dumps(results))
