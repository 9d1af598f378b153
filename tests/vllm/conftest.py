"""The vLLM servers that the tests of weight updates and of token mode share."""

import shutil
import subprocess

import httpx
import pytest

from tests.model_servers.servers import WITH_TORCH, Servers
from tests.vllm.support import LIMIT_S, LONG, load, post

PERTURB = """
import sys, torch
from safetensors.torch import load_file, save_file
torch.manual_seed(1)
weights = {k: v + torch.randn_like(v) / 10 for k, v in load_file(sys.argv[1]).items()}
save_file(weights, sys.argv[1], {"format": "pt"})
"""


@pytest.fixture(scope="package")
def servers(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("vllm"), LONG) as started:
        yield started


@pytest.fixture(scope="package")
def checkpoints(tmp_path_factory):
    """The folders of two models, indexed by policy version."""
    other = tmp_path_factory.mktemp("weights") / "model"
    shutil.copytree(WITH_TORCH / "model", other)
    python = WITH_TORCH / "bin" / "python"
    subprocess.run([python, "-c", PERTURB, other / "model.safetensors"], check=True)
    return [WITH_TORCH / "model", other]


@pytest.fixture
async def worker(servers, checkpoints):
    """A client of the first vLLM, which has version 0 and an empty cache."""
    # vLLM closes an idle connection after 5 s, which could be just as a test reuses it.
    url, limits = servers.url("worker0"), httpx.Limits(max_keepalive_connections=0)
    async with httpx.AsyncClient(base_url=url, timeout=LIMIT_S, limits=limits) as client:
        await load(client, checkpoints[0])
        await post(client, "/update_weight_version", new_version="default")
        await post(client, "/reset_prefix_cache")
        yield client
