"""SGLang's own HTTP server, tokenizer and parsers, with a script in place of its GPU processes.

It takes the arguments of `sglang serve`. The script always generates `GREETING`, or `CALL` if the
prompt has tools. It begins with `THOUGHT` if reasoning is required, and it continues a reply that
the prompt has begun.
"""

import asyncio
import signal
import sys
from array import array
from unittest.mock import MagicMock

import msgspec
from transformers.utils import is_torchvision_available

GREETING = "Hello 🦀 there"  # The crab is several tokens, and only the last one produces text.
CALL = '<tool_call>\n{"name": "look", "arguments": {"where": "left"}}\n</tool_call>'
THOUGHT = "<think>\nWhere to?\n</think>\n\n"
# The HTTP server imports these indirectly, but only images, sound and GPUs need them.
UNUSED = (
    "sglang.srt.entrypoints.openai.serving_transcription",
    "sglang.srt.managers.data_parallel_controller",
    "sglang.srt.managers.multimodal_processor",
    "sglang.srt.managers.scheduler",
    "sgl_kernel",
    "torchvision",
    "torchvision.io",
    "torchvision.transforms",
    "torchvision.transforms.functional",
)

is_torchvision_available()  # Make transformers cache that it is missing, before it is mocked.
sys.modules.update({name: MagicMock() for name in UNUSED})

from sglang.srt.entrypoints import engine, http_server  # noqa: E402
from sglang.srt.managers import io_struct  # noqa: E402
from sglang.srt.managers.tokenizer_manager import TokenizerManager  # noqa: E402
from sglang.srt.server_args import PortArgs, prepare_server_args  # noqa: E402


def filled(kind, blank, **given):
    required = (field.name for field in msgspec.structs.fields(kind) if field.required)
    return kind(**dict.fromkeys(required, blank) | given)


class Scripted(TokenizerManager):
    async def _send_one_request(self, request):
        self.asyncio_tasks.add(asyncio.create_task(self._generate(request)))

    async def sigterm_watchdog(self):
        """There are no GPU processes to wait for."""
        asyncio.get_running_loop().remove_signal_handler(signal.SIGTERM)

    async def get_internal_state(self):
        return []

    async def _generate(self, request):
        state = self.rid_to_state[request.rid]
        for step in self._steps(request):
            state.output_ids = [*state.output_ids]  # An event in flight still uses the old list.
            await self._handle_batch_output(step)
            while state.out_list and not state.finished:  # noqa: ASYNC110
                await asyncio.sleep(0.001)  # Queued tokens would be merged into one event.

    def _steps(self, request):
        """Yield the outputs that the detokenizer would send, token by token."""
        tokenizer, end = self.tokenizer, self.tokenizer.eos_token_id
        script = CALL if "<tools>" in tokenizer.decode(list(request.input_ids)) else GREETING
        ids = [*tokenizer.encode(THOUGHT * request.require_reasoning + script), end]
        thought = len(tokenizer.encode(THOUGHT.strip())) * request.require_reasoning
        begun = max(n for n in range(len(ids)) if not n or [*request.input_ids[-n:]] == ids[:n])
        ids = ids[begun:][: request.sampling_params.max_new_tokens or 1]
        stop, length = {"type": "stop", "matched": end}, {"type": "length", "length": len(ids)}
        reason, said = stop if ids[-1] == end else length, ""
        stats = filled(
            io_struct.RequestOutputStats, 0,
            prompt_tokens=len(request.input_ids), cached_tokens_details=None, time_stats=None,
        )  # fmt: skip
        for count, token in enumerate(ids, 1):
            text = tokenizer.decode(ids[:count], skip_special_tokens=True).rstrip("\ufffd")
            yield filled(
                io_struct.BatchStrOutput,
                None,
                rids=[request.rid],
                request_stats=[stats],
                finished_reasons=[reason if count == len(ids) else None],
                output_strs=[text.removeprefix(said)],
                output_ids_flat=array("q", [token]),
                output_ids_offsets=[0, 1],
                completion_tokens=[count],
                reasoning_tokens=[min(count, thought)],
                output_token_logprobs_val=[[-1 / count]],
                output_token_logprobs_idx=[[token]],
                output_top_logprobs_val=[[[-1 / count]]],
                output_top_logprobs_idx=[[[token]]],
                routed_experts=["AAAA" if request.return_routed_experts else None],
            )
            said = text


def main():
    settings = prepare_server_args(sys.argv[1:])
    settings.resolve_once()
    engine.publish(settings, role="tokenizer")
    ports = PortArgs.init_new(settings)
    manager, templates = engine.init_tokenizer_manager(settings, ports, Scripted)
    manager.max_req_len = manager.max_req_input_len = manager.model_config.context_len
    http_server._setup_and_run_http_server(settings, manager, templates, ports, [{}], None)


if __name__ == "__main__":
    main()
