"""Starts model servers: on loopback, with one thread, without telemetry or remote look-ups."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import httpx
from attrs import evolve, field, frozen

from quiesce.demo.processes import ProcessGroup, free_ports
from tests.fresh import REPOSITORY

HOST, MODEL, KEY, CONTEXT_TOKENS = "127.0.0.1", "demo", "sk-of-this-test", 2048
PROGRAMS = "tests.model_servers.programs"
TEMPLATE = Path(__file__).parent / "programs" / "chat_template.jinja"
# The Makefile creates these environments. SGLang's HTTP layer needs little beyond vLLM's packages.
WITH_TORCH, WITH_LITELLM = REPOSITORY / ".venv-vllm", REPOSITORY / ".venv-litellm"
ENVIRONMENT = {
    "DO_NOT_TRACK": "1",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "PYTHONPATH": str(REPOSITORY),
    "TORCHDYNAMO_DISABLE": "1",  # Dynamo would compile C++ on the first request for logprobs.
}
CPU_VLLM = {
    "GLOO_SOCKET_IFNAME": "lo",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_HOST_IP": HOST,
    "VLLM_NO_USAGE_STATS": "1",
}


def chosen() -> list[str]:
    """Return the servers that the Makefile has installed for this run."""
    return os.environ.get("QUIESCE_MODEL_SERVERS", "").split()


@frozen
class Program:
    module: str
    arguments: Sequence[object]
    env: Mapping[str, str] = field(factory=dict)
    venv: Path = Path(sys.prefix)


class Servers(contextlib.ExitStack):
    """Model servers that start on first use, and run until the end of the `with` block.

    `max_tokens` limits the length of each vLLM reply.
    """

    def __init__(self, folder: Path, max_tokens: int) -> None:
        super().__init__()
        self._folder, self._max_tokens, self._ports = folder, max_tokens, dict[str, int]()
        self._pids = dict[str, int]()

    def url(self, name: str) -> str:
        return f"http://{HOST}:{self.port(name)}"

    def port(self, name: str) -> int:
        if name not in self._ports:
            [port] = free_ports(1)
            self.enter_context(self.running(name, self._program(name, port), port))
            self._ports[name] = port
        return self._ports[name]

    def kill(self, name: str) -> None:
        """Send SIGKILL to all processes of a server. The next request for it starts a new one."""
        self._ports.pop(name, None)
        os.killpg(self._pids.pop(name), signal.SIGKILL)

    def _program(self, name: str, port: int) -> Program:
        return {
            "vllm": lambda: _vllm(port, self._max_tokens),
            "reasoning": lambda: _vllm_with_reasoning(port),
            "worker0": lambda: vllm_for_training(port),
            "worker1": lambda: vllm_for_training(port),
            "processed": lambda: _vllm_with_processed_logprobs(port, self._folder / "version0"),
            "router": lambda: _router(port, [self.url("worker0"), self.url("worker1")]),
            "litellm": lambda: _litellm(port, self.url("vllm"), self._folder / "litellm.yaml"),
            "sglang": lambda: _sglang(port, self._folder),
            "sglang-tokens": lambda: _sglang_for_token_mode(port, self._folder),
            "llama.cpp": lambda: _llama(port),
            "tgi": lambda: _tgi(port),
        }[name]()

    @contextlib.contextmanager
    def running(self, name: str, program: Program, port: int) -> Iterator[None]:
        group, python = ProcessGroup(self._folder), str(program.venv / "bin" / "python")
        env = {**ENVIRONMENT, **program.env}
        arguments = map(str, program.arguments)
        process = group.start(name, program.module, *arguments, env=env, python=python)
        self._pids[name] = process.pid
        try:
            while not _is_up(port):
                assert not group.exited(), group.tail(name, 60)
                time.sleep(0.5)
            yield
        finally:
            process.terminate()  # After SIGKILL, vLLM would leave its shared memory behind.
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(30)
            # vLLM's engine overwrites its environment with its name, which erases our process mark.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            group.kill()


def _is_up(port: int) -> bool:
    headers = {"authorization": f"Bearer {KEY}"}
    try:
        return httpx.get(f"http://{HOST}:{port}/health", headers=headers, timeout=60).is_success
    except httpx.HTTPError:
        return False


def _serving(port: int) -> list[str]:
    return [
        f"--host={HOST}",
        f"--port={port}",
        f"--model={WITH_TORCH / 'model'}",
        f"--served-model-name={MODEL}",
        f"--chat-template={TEMPLATE}",
    ]


def _vllm(port: int, max_tokens: int) -> Program:
    arguments = [
        *_serving(port),
        f"--max-model-len={CONTEXT_TOKENS}",
        "--max-num-seqs=16",
        "--dtype=float32",
        "--enforce-eager",
        "--no-enable-prefix-caching",  # Replies would differ, as they report the cached length.
        "--enable-scale-out",  # This enables vLLM's own /generate route.
        "--enable-auto-tool-choice",
        "--tool-call-parser=hermes",
        "--tool-strict-level=parameter",  # Random weights call a tool only if a grammar forces it.
        # Random weights would keep generating until the context is full.
        f'--override-generation-config={{"max_new_tokens": {max_tokens}}}',
        # vLLM's CPU attention needs a head size of 32. The weight matrices are unchanged.
        '--hf-overrides={"num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 32}',
    ]
    return Program(f"{PROGRAMS}.vllm_server", arguments, CPU_VLLM, WITH_TORCH)


def vllm_for_training(port: int) -> Program:
    """Return vLLM with its prefix cache and the routes for weight updates enabled."""
    plain = _vllm(port, CONTEXT_TOKENS)
    arguments = [*plain.arguments, "--enable-prefix-caching", "--enable-prompt-tokens-details"]
    return evolve(plain, arguments=arguments, env={**plain.env, "VLLM_SERVER_DEV_MODE": "1"})


def _vllm_with_processed_logprobs(port: int, model: Path) -> Program:
    """Return vLLM with the logprobs that it samples by. The caller has written its model."""
    base = vllm_for_training(port)
    arguments = [*base.arguments, f"--model={model}", "--logprobs-mode=processed_logprobs"]
    return evolve(base, arguments=arguments)


def _vllm_with_reasoning(port: int) -> Program:
    """Return vLLM with the model of programs/reasoning_model.py, and no grammar for tools."""
    base = vllm_for_training(port)
    replaced = ("--model", "--served", "--chat", "--max-model", "--tool-strict", "--over", "--hf")
    arguments = [
        *(argument for argument in base.arguments if not str(argument).startswith(replaced)),
        f"--model={WITH_TORCH / 'reasoning-model'}",
        *("--served-model-name", MODEL, "policy"),
        "--reasoning-parser=qwen3",
        "--no-enable-prefix-caching",
    ]
    return evolve(base, arguments=arguments)


def _router(port: int, workers: Sequence[str]) -> Program:
    [metrics_port] = free_ports(1)
    arguments = [
        *(f"--host={HOST}", f"--port={port}", "--policy=round_robin"),
        *(f"--prometheus-host={HOST}", f"--prometheus-port={metrics_port}"),
        *("--worker-urls", *workers),
    ]
    return Program("vllm_router.launch_router", arguments, venv=WITH_TORCH)


def _sglang(port: int, folder: Path) -> Program:
    arguments = [
        *_serving(port),
        f"--context-length={CONTEXT_TOKENS}",
        "--device=cpu",
        "--skip-server-warmup",
        "--tool-call-parser=qwen",
    ]
    env = {
        "SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION": "0",
        "SGLANG_HOST_IP": HOST,
        "SGLANG_USE_CPU_ENGINE": "1",
        "TMPDIR": str(folder),  # SGLang leaves its sockets behind.
    }
    return Program(f"{PROGRAMS}.sglang_server", arguments, env, WITH_TORCH)


def _sglang_for_token_mode(port: int, folder: Path) -> Program:
    plain = _sglang(port, folder)
    arguments = [
        *plain.arguments,
        f"--model={WITH_TORCH / 'reasoning-model'}",
        "--reasoning-parser=qwen3",
        "--sampling-defaults=openai",
        "--incremental-streaming-output",
    ]
    return evolve(plain, arguments=arguments)


def _llama(port: int) -> Program:
    return Program(f"{PROGRAMS}.llama_server", [port, CONTEXT_TOKENS, TEMPLATE])


def _tgi(port: int) -> Program:
    return Program(f"{PROGRAMS}.tgi_imitation", [port, CONTEXT_TOKENS])


def _litellm(port: int, vllm: str, config: Path) -> Program:
    behind = {"model": f"hosted_vllm/{MODEL}", "api_base": f"{vllm}/v1", "api_key": KEY}
    settings = {
        "model_list": [{"model_name": MODEL, "litellm_params": behind}],
        "general_settings": {"master_key": KEY},
        "litellm_settings": {"telemetry": False, "disable_hf_tokenizer_download": True},
        "router_settings": {"num_retries": 0, "disable_cooldowns": True},
    }
    config.write_text(json.dumps(settings))
    fetched = "MODEL_COST_MAP ANTHROPIC_BETA_HEADERS AUTOROUTER_PRESETS BLOG_POSTS POLICY_TEMPLATES"
    env = {f"LITELLM_LOCAL_{name}": "True" for name in fetched.split()}
    # Keep LiteLLM's fallback addresses for unknown models on the local vLLM.
    env |= {"OPENAI_BASE_URL": f"{vllm}/v1", "ANTHROPIC_API_BASE": vllm}
    arguments = [f"--host={HOST}", f"--port={port}", f"--config={config}"]
    return Program("litellm.proxy.proxy_cli", arguments, env, WITH_LITELLM)
