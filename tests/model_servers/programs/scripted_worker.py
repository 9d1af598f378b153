"""A vLLM worker that says what the prompt tells it to, so that it needs no kernels.

The HTTP server, the scheduler and the parsers around it are vLLM's own. The last `SAY<hex>YAS` in a
prompt is the reply, including its last token. A prompt that ends with a part of it gets the rest.
"""

import functools
import inspect
import re
import time
from pathlib import Path

import numpy as np
from tokenizers import Tokenizer
from vllm.v1.outputs import LogprobsLists, ModelRunnerOutput
from vllm.v1.worker.cpu_worker import CPUWorker
from vllm.v1.worker.worker_base import CompilationTimes

STEP_S = 0.002


class Worker(CPUWorker):
    @functools.cached_property
    def _tokenizer(self):
        return Tokenizer.from_file(str(Path(self.model_config.model, "tokenizer.json")))

    @functools.cached_property
    def _replies(self):
        return {}

    def compile_or_warm_up_model(self):
        return CompilationTimes(language_model=0, encoder=0)

    def execute_model(self, step):
        time.sleep(STEP_S)
        for new in step.scheduled_new_reqs:
            self._replies[new.req_id] = iter(self._rest_of_reply(list(new.prompt_token_ids)))
        names = list(step.num_scheduled_tokens)
        ids = np.array([[next(self._replies[name], 2)] for name in names])
        logprobs = LogprobsLists(ids, -1 / (1 + ids % 7), np.ones(len(ids), int))
        output = {"sampled_token_ids": ids.tolist(), "logprobs": logprobs if names else None}
        if "req_id_to_index" in inspect.signature(ModelRunnerOutput).parameters:
            output["req_id_to_index"] = {name: index for index, name in enumerate(names)}
        return ModelRunnerOutput(req_ids=names, **output)

    def _rest_of_reply(self, prompt):
        found = re.findall("SAY([0-9a-f]*)YAS", self._tokenizer.decode(prompt))
        text = bytes.fromhex(found[-1]).decode() if found else "<think>I see.</think>It is a cat."
        ids = self._tokenizer.encode(text).ids
        # GLM's prompts end with <think>, which a reply may repeat.
        done = max((n for n in range(2, len(ids)) if prompt[-n:] == ids[:n]), default=0)
        return ids[done:]
