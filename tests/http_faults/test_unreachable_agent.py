"""When an agent server returns no result for a long time, its rollouts restart on the other one."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from starlette.responses import HTMLResponse

from quiesce.fsm.ports.outcome import Saved
from tests.harness.job import InProcessJob
from tests.harness.network import Call
from tests.harness.processes import run
from tests.http_faults import scenarios

ASKED = Call(0, "trainer", "agent.0", "/run")


def test_no_group_is_lost_when_an_agent_server_never_comes_back(tmp_path: Path) -> None:
    async def main() -> None:
        job = InProcessJob(tmp_path / "root")
        trainer = await scenarios.busy(job)
        job.network.hosts["agent.0"].process.kill()
        await scenarios.finish(job, scenarios.Hit("server killed", ASKED, "open"))
        assert trainer.rl.conservation()["buffered"] == 1

    run(main(), seed=1)


def test_rollouts_move_and_saves_work_after_an_ingress_loses_an_agent_server(
    tmp_path: Path,
) -> None:
    """The old run continues on that server, but each effect is still applied only once."""

    async def main() -> None:
        job = InProcessJob(tmp_path / "root")
        trainer = await scenarios.busy(job)
        host = job.network.hosts["agent.0"]
        served = host.app

        async def ingress(scope: Any, receive: Any, send: Any) -> None:
            lost = scope["path"] == "/run"
            await (HTMLResponse("no such service", 404) if lost else served)(scope, receive, send)

        host.app = ingress
        host._hang_up()
        await asyncio.sleep(40.0)
        assert {entry.server for entry in trainer.rl.ledger.entries()} == {"agent.1"}
        host.app = served
        assert isinstance(await trainer.does(trainer.engine.save()), Saved)
        await scenarios.finish(job, scenarios.Hit("server killed", ASKED, "open"))
        assert isinstance(await trainer.does(trainer.engine.save()), Saved)

    run(main(), seed=1)
