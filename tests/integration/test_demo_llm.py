"""The demo's real language model as a process: its moves, token ids, logprobs and errors."""

from __future__ import annotations

import math
import signal
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import httpx
import pytest

from quiesce.cli import main
from quiesce.cli.demo import MODULES
from quiesce.demo import llm
from quiesce.demo.lake import MOVES, SCHEMA, SYSTEM
from quiesce.demo.options import DEFAULT_LLM
from tests.jobs.model_drill import drill

LACKING = [name for name in MODULES["llm"] if find_spec(name) is None]
pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),  # This only catches hangs. The first test may download the model.
    pytest.mark.skipif(bool(LACKING), reason=f"not installed: {LACKING}"),
]

BODY = {
    "messages": [
        {"role": "system", "content": SYSTEM},
        {"role": "user", "content": "AFF\nFHF\nFFG\nLast moves: none.\nYour move?"},
    ],
    "response_format": {"type": "json_schema", "json_schema": {"name": "move", "schema": SCHEMA}},
    "max_tokens": 32,
    "temperature": 1.0,
    "logprobs": True,
}


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    command = [sys.executable, "-m", "quiesce.demo.llm", "--port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        ready, _, address = server.stdout.readline().strip().partition(" ")
        assert ready == "ready"
        yield address
        server.send_signal(signal.SIGTERM)
        assert server.wait(timeout=30) == 0


@pytest.mark.parametrize("seed", range(4))
def test_the_model_returns_a_legal_move_token_ids_and_logprobs(url: str, seed: int) -> None:
    reply = httpx.post(f"{url}/v1/chat/completions", json={**BODY, "seed": seed}, timeout=60)
    choice = reply.raise_for_status().json()["choices"][0]
    content = choice["message"]["content"]
    tokens = choice["logprobs"]["content"]
    assert any(f'"{move}"' in content for move in MOVES)
    assert "".join(token["token"] for token in tokens).strip() == content.strip()
    assert all(isinstance(token["id"], int) and 0 <= token["id"] < 49_152 for token in tokens)
    assert all(math.isfinite(token["logprob"]) and token["logprob"] <= 0 for token in tokens)


def test_the_server_listens_on_loopback_and_is_healthy(url: str) -> None:
    assert url.startswith("http://127.0.0.1:")
    assert httpx.get(f"{url}/health").json() == {"status": "ok"}


def test_a_port_in_use_gives_a_clear_message(url: str) -> None:
    port = url.rpartition(":")[2]
    command = [sys.executable, "-m", "quiesce.demo.llm", "--port", port]
    second = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert second.returncode == 2
    assert f"no model server on 127.0.0.1:{port}; is the port in use?" in second.stderr
    assert "Traceback" not in second.stderr


def test_a_killed_job_gives_the_same_samples_as_an_undisturbed_one(
    url: str, tmp_path: Path
) -> None:
    assert drill(url, "chat", tmp_path)["token_ids"]


def test_the_converted_model_answers_as_the_original_does(url: str) -> None:
    """The ids are those of greedy decoding with transformers, on the unquantized weights."""
    question = {"role": "user", "content": "What is the capital of France?"}
    body = {"messages": [question], "temperature": 0, "max_tokens": 7, "logprobs": True}
    [choice] = httpx.post(f"{url}/v1/chat/completions", json=body, timeout=60).json()["choices"]
    ids = [token["id"] for token in choice["logprobs"]["content"]]
    assert ids == [504, 3575, 282, 4649, 314, 7042, 30]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a folder with links to the model's files. Conversions go to `tmp_path`."""
    from quiesce.demo import llm_weights

    (folder := tmp_path / "my model").mkdir()
    for name in llm_weights.FILES:
        (folder / name).symlink_to(llm_weights._download(DEFAULT_LLM) / name)
    monkeypatch.setattr("huggingface_hub.cached_assets_path", lambda _: tmp_path)
    return folder


def test_a_folder_is_converted_once(folder: Path) -> None:
    converted = llm.weights(str(folder))
    assert converted.stat().st_size > 135_000_000
    inode = converted.stat().st_ino
    assert llm.weights(str(folder)).stat().st_ino == inode


@pytest.mark.parametrize(
    ("name", "content", "problem"),
    [
        ("tokenizer.json", None, "has no tokenizer.json"),
        ("config.json", '{"model_type": "gpt2", "vocab_size": 50257}', "not a SmolLM2"),
        ("config.json", "[]", "Cannot convert"),
        ("model.safetensors", "a pointer of Git LFS", "Cannot convert"),
    ],
)
def test_a_bad_folder_is_a_usage_error(folder: Path, name, content, problem, capsys) -> None:
    (folder / name).unlink()
    if content is not None:
        (folder / name).write_text(content)
    assert main(["demo", "--llm", str(folder), "--data-plane", "memory"]) == 2
    assert problem in capsys.readouterr().err
    assert not list(folder.parent.rglob("*.gguf"))
