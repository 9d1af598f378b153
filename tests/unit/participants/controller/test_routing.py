"""With `route`, a task only ever runs on the agent that it names."""

from __future__ import annotations

from operator import itemgetter
from unittest.mock import patch

import pytest

from quiesce.fsm.ports.outcome import Unavailable
from quiesce.participants.controller.loader import ListLoader
from quiesce.participants.controller.pumps import BAD_TASK
from tests.controller_support import ControllerHarness, world
from tests.unit.participants.controller.support import rollout_pump

CARDS, MAIL = {"agent": "cards"}, {"agent": "mail"}


def routing(*tasks: dict[str, str]) -> ControllerHarness:
    job = world(servers=["cards", "mail/0", "mail/1"], group_size=3, route=itemgetter("agent"))
    job.gym.auto = True
    job.rl.loader = ListLoader(tasks)
    return job


@pytest.mark.parametrize("failures", [0, 30])
async def test_a_task_stays_with_the_replicas_of_its_agent_when_it_starts_over(failures):
    job = routing(CARDS, MAIL)
    job.gym.failures = [Unavailable("away") for _ in range(failures)]
    with patch.object(job.gym, "run_rollout", wraps=job.gym.run_rollout) as run:
        await rollout_pump(job).run()
    sent = {(request.task["agent"], server) for (server, request), _ in run.call_args_list}
    assert sent == {("cards", "cards"), ("mail", "mail/0"), ("mail", "mail/1")}
    assert any(request.attempt_index for request in job.gym.asked) == bool(failures)
    assert job.rl.conservation()["buffered"] == 2


@pytest.mark.parametrize(
    ("task", "why"),
    [
        ({"agent": "card"}, "returned 'card', but the agents are cards, mail"),
        ({}, "raised KeyError('agent')"),
    ],
)
async def test_a_task_without_an_agent_drops_only_its_group(task, why, caplog):
    job = routing(task, MAIL)
    await rollout_pump(job).run()
    assert caplog.messages == [f"p0 (prompt 0) is dropped: route(task): {why}"]
    assert job.rl.ledger.totals.dropped == {BAD_TASK: 1}
    assert job.rl.conservation()["buffered"] == 1
