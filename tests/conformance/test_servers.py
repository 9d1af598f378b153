"""The server conformance suite, run against the built-in servers and one written for Node.js."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import httpx
import pytest

from quiesce.checks.conformance import servers
from quiesce.checks.conformance.rules import ConformanceFailure
from quiesce.gym import ProgramServer
from quiesce.participants.gym.protocol import wire
from quiesce.servers.agent.server import AgentServer
from quiesce.servers.policy.server import PolicyServer
from quiesce.servers.resource.server import ResourceServer
from quiesce.testing import ServerConformance
from tests.gym_world import Counter, Rows
from tests.integration.http_support import serving
from tests.program_world import DictSandbox

HERE = Path(__file__).parent
OPENAPI = HERE.parents[1] / "specs/openapi.json"


@contextmanager
def url_of(app: Any) -> Iterator[str]:
    with serving({"it": app}) as urls:
        yield urls["it"]


async def idle(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
    return "done"


class Every(ServerConformance):
    """Servers in this repository are checked against every entry of the hold's state table."""

    every_message = True


class TestAgentServer(Every):
    kind, name = "agent", "agent/0"

    def serve(self, root: Path) -> AbstractContextManager[str]:
        return url_of(AgentServer(self.name, idle, {"policy": "http://p"}, root, self.token).app)


class TestProgramServer(Every):
    kind, name = "agent", "agent/0"

    def serve(self, root: Path) -> AbstractContextManager[str]:
        servers, sandbox = {"policy": "http://p"}, DictSandbox()
        return url_of(ProgramServer(self.name, "a", servers, root, self.token, sandbox=sandbox).app)


class TestPolicyServer(Every):
    kind, name = "policy", "policy"

    def serve(self, root: Path) -> AbstractContextManager[str]:
        return url_of(PolicyServer(self.name, "http://model", Rows(), root, self.token).app)


class TestResourceServer(Every):
    kind, name = "resource", "tools"

    def serve(self, root: Path) -> AbstractContextManager[str]:
        counter = Counter()
        return url_of(
            ResourceServer(self.name, counter.app, codec=counter, root=root, token=self.token).app
        )

    def work(self, http: httpx.Client) -> None:
        marks = {wire.ROLLOUT: "p1_g0", wire.RUN: "1.0", wire.LINEAGE: "0", wire.REQUEST: "0.1"}
        assert http.post("/add", json={"n": 1}, headers=marks).status_code == 200


needs_node = pytest.mark.skipif(shutil.which("node") is None, reason="there is no node here")


@needs_node
@pytest.mark.sampled(10)
class TestServerOnNode(Every):
    """A Node.js server that shares no code with quiesce."""

    kind, name = "resource", "number"
    source = HERE / "server.mjs"

    @contextmanager
    def serve(self, root: Path) -> Iterator[str]:
        command = ["node", self.source, self.kind, self.name, root, self.token, OPENAPI]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            try:
                assert process.stdout is not None
                yield f"http://127.0.0.1:{process.stdout.readline().strip()}"
            finally:
                process.terminate()


# Each entry plants a bug in the server: (correct code, buggy code, the test that detects it).
WRONG = {
    "the token is not looked at": (
        "if (given.length !== secret.length",
        "if (false && given.length !== secret.length",
        "test_every_route_and_method_needs_the_token",
    ),
    "unknown keys are let in": (
        "if (!Object.hasOwn(schema.properties, key)) throw",
        "if (!Object.hasOwn(schema.properties, key)) continue; if (false) throw",
        "test_bad_bodies_change_nothing",
    ),
    "a release that came first is forgotten": (
        "} else if (ended !== null && !mayRepeat(operation)) {",
        "} else if (false) {",
        "test_a_release_may_overtake_its_prepare",
    ),
    "leases do not end": (
        'letGo("lapse")',
        "0",
        "test_a_hold_ends_with_its_lease",
    ),
    "a repeat is done again": (
        "if (known && known.asked !== asked) throw",
        "if (false) throw",
        "test_repeats",
    ),
    "a folder may be a path": (
        'if (!folderName.test(folder) || folder.includes("\\n")) throw',
        "if (false) throw",
        "test_ids_are_no_paths",
    ),
    "digests are not checked": (
        "if (digest(data) !== entry.sha256) throw",
        "if (false) throw",
        "test_a_damaged_part_is_refused",
    ),
    "a server without a restore looks restored": (
        "else if (message.activate) throw",
        "else if (false) throw",
        "test_without_a_restore_nothing_is_activated",
    ),
}
ARGUMENTS = {"test_a_hold_ends_with_its_lease": ("committed",)}


@needs_node
@pytest.mark.parametrize("wrong", WRONG)
def test_each_planted_server_bug_fails_the_expected_test(
    wrong: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    right, instead, test = WRONG[wrong]
    source = (HERE / "server.mjs").read_text()
    assert source.count(right) == 1
    suite = TestServerOnNode()
    suite.source = tmp_path / "server.mjs"
    suite.source.write_text(source.replace(right, instead))
    monkeypatch.setattr(servers, "PATIENCE_S", 1.0)
    with suite.driven(tmp_path / "root") as served, pytest.raises(ConformanceFailure):
        getattr(suite, test)(served, *ARGUMENTS.get(test, ()))


@needs_node
@pytest.mark.parametrize("every_message", [False, True])
def test_a_first_release_server_passes_unless_every_message_is_checked(
    tmp_path: Path, every_message: bool
) -> None:
    """The first release did not specify in which states `discard` is refused."""
    source = (HERE / "server.mjs").read_text()
    refuses = 'if (phase !== "staged") throw wrong("discard");'
    assert source.count(refuses) == 1
    suite = TestServerOnNode()
    suite.every_message, suite.source = every_message, tmp_path / "server.mjs"
    suite.source.write_text(source.replace(refuses, ""))
    refused = pytest.raises(ConformanceFailure) if every_message else nullcontext()
    with suite.driven(tmp_path / "root") as served, refused:
        suite.test_the_table_of_the_hold(served, "open")
