"""A trainer that blocks during a periodic save holds the rollouts only briefly."""

import asyncio
import time

import quiesce
from quiesce.jobs.lifecycle import engine
from tests.jobs.model import until
from tests.jobs.support import expected, options, tasks_of

SHORT_S = 4.0


class Blocker(quiesce.Participant):
    """Blocks the trainer in the first hold that has a short lease, until that has expired."""

    name = "blocker"
    belongs_to_checkpoint = False
    called_by = frozenset({"gym"})

    def __init__(self):
        self.leases_s = []

    async def commit(self, attempt):
        if attempt.is_periodic:
            self.leases_s.append(attempt.lease_s)
            if attempt.lease_s == SHORT_S and self.leases_s.count(SHORT_S) == 1:
                time.sleep(SHORT_S + 0.5)  # noqa: ASYNC251


async def test_the_servers_resume_and_the_next_save_has_the_whole_lease(
    model, tmp_path, monkeypatch
):
    monkeypatch.setattr(engine, "SHORT_LEASE_S", SHORT_S)
    blocker = Blocker()
    outcomes = []
    more = {"participants": [blocker], "config": {"snapshot_attempt_interval_s": 0.1}}
    [task] = tasks_of(1, count=1)
    model.holds = lambda _, turn: turn == 2
    async with quiesce.Job(tmp_path, **options(model.url, **more)) as job:
        job.engine.listen(outcomes.append)
        play = asyncio.create_task(job.play(1, [task]))
        await until(lambda: SHORT_S in blocker.leases_s[:-1])
        model.release()
        [group] = await play
    assert [rollout.result for rollout in group] == [expected(task, 0), expected(task, 1)]
    assert model.repeated == set()
    blocked = blocker.leases_s.index(SHORT_S)
    assert blocker.leases_s[0] == blocker.leases_s[blocked + 1] == 60
    assert any(isinstance(outcome, quiesce.Aborted) for outcome in outcomes)
