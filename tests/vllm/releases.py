"""Runs any release of vLLM on a CPU, over a scripted worker.

`python -m tests.vllm.releases REQUIREMENT FOLDER` unpacks a release. If QUIESCE_VLLM_RELEASE names
that folder, it takes the place of the pinned release, whose dependencies and kernels it borrows.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from attrs import evolve, frozen

from tests.fresh import REPOSITORY
from tests.model_servers.servers import PROGRAMS, TEMPLATE, WITH_TORCH, Program, vllm_for_training

RELEASE = "QUIESCE_VLLM_RELEASE"
# The HTTP server imports these, and newer releases need them in newer versions.
IMPORTED = ("xgrammar", "compressed-tensors", "meteorjson")
ROLES = ("<|system|>", "<|user|>", "<|assistant|>", "<|observation|>")
TAGS = ("<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>")


@frozen
class Family:
    """How a family of models writes its replies.

    Attributes:
        call: A call of the tool `sh`, with the arguments {"c": "ls", "n": 3}.
        ends: The last token of a reply without and with tool calls.
    """

    tool_parser: str
    reasoning_parser: str
    template: str
    reasoning: str
    call: str
    ends: tuple[str, str] = ("<|im_end|>", "<|im_end|>")


FAMILIES = {
    "hermes": Family(
        "hermes",
        "qwen3",
        "reasoning_template.jinja",
        "<think>\nI will say END soon.\n</think>\n\n",
        '<tool_call>\n{"name": "sh", "arguments": {"c": "ls", "n": 3}}\n</tool_call>',
    ),
    "qwen3_coder": Family(
        "qwen3_coder",
        "qwen3",
        "qwen3_coder_template.jinja",
        "I will say END soon.\n</think>\n\n",
        "<tool_call>\n<function=sh>\n<parameter=c>\nls\n</parameter>\n"
        "<parameter=n>\n3\n</parameter>\n</function>\n</tool_call>",
    ),
    "glm47": Family(
        "glm47",
        "glm45",
        "glm47_template.jinja",
        "I will say END soon.\n</think>",
        "<tool_call>sh<arg_key>c</arg_key><arg_value>ls</arg_value>"
        "<arg_key>n</arg_key><arg_value>3</arg_value></tool_call>",
        ("<|user|>", "<|observation|>"),
    ),
}
# This reasoning parser needs `<think>` in a chunk of its own.
FAMILIES["deepseek_r1"] = evolve(FAMILIES["hermes"], reasoning_parser="deepseek_r1")


def say(text: str) -> str:
    """Return a message that makes the scripted worker generate this text."""
    return f"SAY{text.encode().hex()}YAS"


def _pinned_package() -> Path:
    [package] = WITH_TORCH.glob("lib/*/site-packages/vllm")
    return package


def minor_version() -> int:
    """Return the number after "0." in the version of the release that is tested."""
    package = Path(os.environ[RELEASE], "vllm") if RELEASE in os.environ else _pinned_package()
    return int(re.findall(r"version = '0\.(\d+)", (package / "_version.py").read_text())[0])


def program(family: Family, port: int, folder: Path) -> Program:
    """Return vLLM with the parsers of that family. Its model is written to `folder`."""
    _write_model(family, folder)
    base = vllm_for_training(port)
    arguments = [
        *(one for one in base.arguments if str(one).startswith(("--host", "--port", "--served"))),
        f"--model={folder}",
        "--load-format=dummy",
        f"--worker-cls={PROGRAMS}.scripted_worker.Worker",
        "--distributed-executor-backend=uni",
        "--no-async-scheduling",
        "--max-model-len=16384",
        "--max-num-seqs=16",
        "--max-num-batched-tokens=262144",  # The worker expects each prompt in one step.
        "--dtype=float32",
        "--enforce-eager",
        "--enable-auto-tool-choice",
        f"--tool-call-parser={family.tool_parser}",
        f"--reasoning-parser={family.reasoning_parser}",
        *["--enable-scale-out"] * (minor_version() > 30),
    ]
    path = os.pathsep.join([os.environ.get(RELEASE, str(REPOSITORY)), str(REPOSITORY)])
    env = {**base.env, "PYTHONPATH": path, "VLLM_TARGET_DEVICE": "cpu"}
    env["VLLM_ENFORCE_STRICT_TOOL_CALLING"] = "0"  # The worker cannot follow glm47's grammar.
    env["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"  # The worker then needs no process of its own.
    return evolve(base, arguments=arguments, env=env)


def _write_model(family: Family, folder: Path) -> None:
    source = WITH_TORCH / "reasoning-model"
    shutil.copytree(source, folder, ignore=shutil.ignore_patterns("*.safetensors"))
    shutil.copy(TEMPLATE.with_name(family.template), folder / "chat_template.jinja")
    files = {path.name: json.loads(path.read_text()) for path in folder.glob("*.json")}
    files["tokenizer_config.json"]["extra_special_tokens"] += ROLES
    added = files["tokenizer.json"]["added_tokens"]
    for text in (*ROLES, *TAGS):
        token = {"id": added[-1]["id"] + 1, "content": text, "special": text in ROLES}
        added.append(added[-1] | token | {"normalized": False})
    sizes = {"vocab_size": added[-1]["id"] + 1, "hidden_size": 64, "sliding_window": None}
    files["config.json"] |= sizes
    ends = [token["id"] for token in added if token["content"] in family.ends]
    files["generation_config.json"]["eos_token_id"] = [2, *ends]
    for name, value in files.items():
        (folder / name).write_text(json.dumps(value))


def unpack(requirement: str, folder: Path) -> None:
    """Install a release without its dependencies, and make it start without a GPU."""
    shutil.rmtree(folder, ignore_errors=True)
    install = [Path(sys.executable).with_name("uv"), "pip", "install", "--no-deps"]
    install += ["--python", WITH_TORCH / "bin" / "python", "--target", folder]
    subprocess.check_call([*install, requirement])
    for kernels in [*folder.rglob("*.so")]:
        kernels.unlink()
    for kernels in _pinned_package().glob("*.so"):
        (folder / "vllm" / kernels.name).symlink_to(kernels.resolve())
    [metadata] = folder.glob("vllm*.dist-info/METADATA")
    needed = re.findall(rf"Requires-Dist: ((?:{'|'.join(IMPORTED)})\b.*)", metadata.read_text())
    subprocess.check_call([*install, *needed])
    # Only the model's own code needs Triton for x86, so treat that like other CPUs.
    platform = folder / "vllm" / "platforms" / "cpu.py"
    text = platform.read_text().replace("== CpuArchEnum.X86 and not HAS_TRITON", "is None")
    platform.unlink()  # It may be a link into uv's cache.
    platform.write_text(re.sub(r"(return not HAS_TRITON) and .*X86", r"\1", text))


if __name__ == "__main__":
    unpack(sys.argv[1], Path(sys.argv[2]))
