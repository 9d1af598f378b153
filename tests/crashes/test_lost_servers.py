"""Sends SIGKILL to one Gym server while the job keeps running (specs/recover.md). The processes and
sockets are real. `python -m tests.kills.lost` runs all of these drills and prints their cost."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

pytest.importorskip("gymnasium", reason="the job uses parts of the demo (extra demo)")

from tests.kills.lost.drill import LOSSES, Drill, ForkServer, Loss, forkserver
from tests.kills.lost.processes import FIRST, GROUP

pytestmark = [pytest.mark.timeout(300), pytest.mark.xdist_group("lost servers")]


@pytest.fixture(scope="module")
def forks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ForkServer]:
    with forkserver(tmp_path_factory.mktemp("forkserver")) as started:
        yield started


@pytest.mark.tries("Gym server lost")
@pytest.mark.sampled(2)
@pytest.mark.parametrize("loss", LOSSES, ids=str)
def test_the_job_continues_after_losing_a_server(
    loss: Loss, forks: ForkServer, tmp_path: Path, tried: Callable[[], None]
) -> None:
    cost = Drill(loss, tmp_path, forks).run()
    tried()
    assert cost.problems == ()
    assert (cost.start_overs, cost.left_out) == (0, 0)
    if not loss.replica:  # On a busy machine, a healthy replica may be declared lost too.
        assert cost.turns <= (FIRST * GROUP if loss.kind == "policy" else 0)
        assert loss.kind in ("resource", "program") or cost.tool_calls == 0
