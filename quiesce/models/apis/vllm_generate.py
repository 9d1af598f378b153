"""vLLM's POST /inference/v1/generate, which takes and returns token ids.

Replies are read like those of completions.
"""

from __future__ import annotations

from attrs import evolve

from quiesce.models.apis import completions

API = evolve(
    completions.API,
    name="vLLM's generate",
    path="/generate",
    prompt="token_ids",
    asks=({"sampling_params": {"logprobs": 1}}, {}),
    brought={"logprobs": frozenset({"sampling_params:logprobs"})},
    hint="vLLM gives them for a request that has `sampling_params`",
    sampling_field="sampling_params",
)
