"""Rollouts on a real vLLM are killed and restored, and the captured tokens match vLLM's output.

`make test-vllm` runs these tests on a tiny model with random weights. It responds at once, and the
probability of each token depends on all earlier tokens.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import httpx
import pytest
from attrs import evolve

pytest.importorskip("gymnasium", reason="the demo's lake is Gymnasium's (extra demo)")

from quiesce.query.saved import _training_rows
from quiesce.storage.folder.maintenance import read_catalog
from quiesce.storage.folder.reader import open_snapshot, read_manifest
from tests.assembled.drill import drill
from tests.assembled.options import GENERATIONS, Options
from tests.assembled.supervisor import Supervisor
from tests.model_servers.servers import Servers, chosen
from tests.nemo_gym.conftest import GYM_PYTHON

LIMIT_S = 500.0  # This limit only catches hangs.
COLUMNS = "prompt_token_ids", "token_ids", "logprobs"
# The tolerance for a logprob. Dropping one prompt token changes most logprobs by 30 times as much.
TOLERANCE = 1e-4
pytestmark = [
    pytest.mark.timeout(LIMIT_S + 60),
    pytest.mark.skipif("vllm" not in chosen(), reason="run by make test-vllm"),
]


@pytest.fixture(scope="module")
def vllm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """The port of a vLLM server that outlives the drills, as a fleet outlives a trainer."""
    with Servers(tmp_path_factory.mktemp("vllm"), max_tokens=16) as servers:
        yield servers.port("vllm")


class OnVllm(Supervisor):
    """The job's supervisor, using a model server that is already running."""

    def __init__(self, *given: Any, port: int) -> None:
        super().__init__(*given)
        self.spec = evolve(self.spec, ports={**self.spec.ports, "upstream": port})

    def start_model(self) -> None:
        pass


def trained_on(env: str, vllm: int, folder: Path) -> list[dict[str, Any]]:
    """Run the job, killing everything but vLLM once. Return the last group's training rows, which
    have the token ids and logprobs of each turn before and after the kill."""
    options = Options(
        env=env, gym_python=os.environ[GYM_PYTHON], data_plane="memory",
        rollouts=8, crashes=1, interval_s=1.0, deadline_s=LIMIT_S,
    )  # fmt: skip
    done = drill(folder, options, partial(OnVllm, port=vllm))
    assert done.figures.turns_redone < done.figures.turns_redone_from_prompt
    root = folder / "snapshots"
    saved = open_snapshot(read_manifest(root / read_catalog(root).eligible[0]), root).part(
        "data_plane"
    )
    rows = [row for _, row in _training_rows(saved)]
    assert len(rows) == GENERATIONS
    return rows


def turns_of(row: Mapping[str, Any]) -> Iterator[tuple[list[int], list[int], list[float]]]:
    """Yield the prompt ids, the reply ids and the reply's logprobs of each model call."""
    prompts, ids, logprobs = (iter(row[name]) for name in COLUMNS)
    for prompt, said in zip(row["prompt_lengths"], row["choice_lengths"], strict=True):
        yield list(islice(prompts, prompt)), list(islice(ids, said)), list(islice(logprobs, said))


def asked(vllm: int, path: str, **body: Any) -> Any:
    url = f"http://127.0.0.1:{vllm}{path}"
    reply = httpx.post(url, json={"model": "demo", **body}, timeout=LIMIT_S)
    return reply.raise_for_status().json()


def test_logprobs_are_those_that_vllm_gives_the_same_tokens(vllm: int, tmp_path: Path) -> None:
    """This uses NeMo Gym's stock servers, whose vllm_model requests the tokens."""
    rows = trained_on("nemo-gym:conversation", vllm, tmp_path)
    turns = [turn for row in rows for turn in turns_of(row)]
    whole = [prompt + said for prompt, said, _ in turns]
    scored = asked(vllm, "/v1/completions", prompt=whole, max_tokens=1, prompt_logprobs=0)
    for (prompt, said, logprobs), choice in zip(turns, scored["choices"], strict=True):
        again = zip(said, choice["prompt_logprobs"][len(prompt) :], strict=True)
        expected = [given[str(token)]["logprob"] for token, given in again]
        assert expected
        assert logprobs == pytest.approx(expected, abs=TOLERANCE)


def test_captured_ids_match_the_replies_that_the_loop_received(vllm: int, tmp_path: Path) -> None:
    """This uses our own servers, which request more than the loop did. A grammar constrains the
    moves to JSON, so their logprobs cannot be recomputed."""
    for row in trained_on("frozenlake", vllm, tmp_path):
        assert set(json.loads(row["missing"])) == {""}
        for (prompt, said, logprobs), chars in zip(
            turns_of(row), row["completion_chars"], strict=True
        ):
            assert "You walk over a frozen lake" in _text(vllm, prompt)
            assert len(_text(vllm, said)) == chars
            assert len(logprobs) == len(said)


def _text(vllm: int, tokens: list[int]) -> str:
    text: str = asked(vllm, "/detokenize", tokens=tokens)["prompt"]
    return text.removesuffix("<|im_end|>")
