"""Token capture behind vllm-router and sglang-router (make test-routers)."""

from fnmatch import fnmatchcase

import httpx
import pytest
from attrs import evolve

from quiesce.controller import trajectories
from tests.jobs.model import wait_until
from tests.jobs.model_drill import drill
from tests.model_servers.calls import CALL_TOKENS, CALLS
from tests.model_servers.expected import NO_ROW, expected
from tests.model_servers.servers import Servers, _router, chosen

if not chosen():
    pytest.skip("run by make test-routers", allow_module_level=True)

from tests.model_servers.clients import with_httpx
from tests.model_servers.ways import captured, through, ways_to

PAIRS = [("vllm_router", "vllm"), ("vllm_router", "sglang"), ("sglang_router", "sglang")]
pytestmark = [
    pytest.mark.timeout(900),  # This catches hangs. The first test also starts the servers.
    pytest.mark.parametrize(("router", "worker"), [pair for pair in PAIRS if pair[1] in chosen()]),
]
# What is captured behind sglang-router, where that differs from a direct call.
LOSSES = {
    "chat*": "logprobs",
    "messages*": NO_ROW,  # The router responds with 404.
    "responses*: tools": NO_ROW,  # The router rejects their tool_choice.
    "responses: plain": NO_ROW,  # This call fails even without the policy server.
}


class Routers(Servers):
    """Servers that can also start a router and its worker, by a name like "vllm_router-sglang"."""

    def _program(self, name, port):
        router, _, worker = name.rpartition("-")
        if router:
            return evolve(_router(port, [self.url(worker)]), module=f"{router}.launch_router")
        program = super()._program(name, port)
        if name == "sglang":
            return evolve(program, module="tests.routers.sglang_worker")
        return program


@pytest.fixture(scope="module")
def routers(tmp_path_factory):
    with Routers(tmp_path_factory.mktemp("routers"), CALL_TOKENS) as started:
        yield started


@pytest.fixture
def url(routers, router, worker):
    url = routers.url(f"{router}-{worker}")
    wait_until(lambda: httpx.get(f"{url}/readiness", timeout=None).is_success)
    return url


async def test_tokens_are_captured_as_documented(url, router, worker, tmp_path, caplog):
    calls = [call for call in CALLS[worker] if call.variant in ("plain", "tools", "emoji")]
    losses = LOSSES if router == "sglang_router" else {}
    found, wanted = {}, {}
    async with ways_to(url, tmp_path) as ways:
        for call in calls:
            reply, row = await through(ways, with_httpx, call)
            assert reply == await with_httpx(url, call, {}), call.name
            rest = (left for names, left in losses.items() if fnmatchcase(call.name, names))
            found[call.name], wanted[call.name] = captured(row), next(rest, expected(worker, call))
    assert found == wanted
    if losses:
        assert "sglang-router" in caplog.text


def test_a_killed_job_gives_the_samples_of_an_undisturbed_one(url, router, tmp_path):
    row = drill(url, "generate" if router == "sglang_router" else "chat", tmp_path)
    assert sum(sum(sequence.mask) for sequence in trajectories(row)) == len(row["token_ids"]) > 0
