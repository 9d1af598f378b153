"""The job continues when one of its servers is lost (specs/recover.md)."""

from __future__ import annotations

import asyncio
import functools
import itertools
import shutil
import time

import pytest

from quiesce.fsm.ports.outcome import Saved
from quiesce.gym import step
from quiesce.participants.controller import recovery_steps
from quiesce.participants.gym.protocol import recovery, wire
from quiesce.participants.gym.protocol.placement import home
from quiesce.servers.http import limits
from tests.gym_world import Counter
from tests.harness.job import MODEL_S, ask
from tests.recovery.job import REPLICAS, ROLLOUTS, SINGLE, TURNS, RecoveryJob, simulated

NINE_MINUTES_S = 540.0
NAMES = [f"p{prompt}_g{member}" for prompt in range(3) for member in range(2)]


def at(server):
    """Return the number of rollouts whose home replica is `server`."""
    service = server.partition("/")[0]
    return sum(home(name, [f"{service}/0", f"{service}/1"]) == server for name in NAMES)


@pytest.mark.parametrize("away", [False, True])
@pytest.mark.parametrize(
    ("server", "redone"),
    [("agent", (0, 0)), ("policy", (ROLLOUTS, 0)), ("tools", (0, ROLLOUTS))],
)
@simulated
async def test_replacing_a_server_redoes_only_the_work_that_it_alone_held(
    root, server, redone, away
):
    """That work is the generation in flight, or the one tool call made since the snapshot."""
    job = RecoveryJob(root)
    await job.begin()
    job.kill(server)
    await asyncio.sleep(away * (NINE_MINUTES_S if server == "agent" else 130.0))
    job.start_server(server)
    await job.finish()
    assert job.redone == redone


@pytest.mark.parametrize(
    ("server", "redone"),
    [("agent/0", (0, 0)), ("policy/0", (at("policy/0"), 0)), ("tools/0", (0, at("tools/0")))],
)
@simulated
async def test_replicas_take_over_from_a_hung_server_and_saves_continue(root, server, redone):
    job = RecoveryJob(root, REPLICAS)
    await job.begin()
    job.network.hosts[server].process.stop()
    await asyncio.sleep(100.0)
    saved = await job.save()
    assert server not in saved.facts["gym"]["servers"]
    await job.finish()
    assert job.redone == redone


@simulated
async def test_a_snapshot_without_a_lost_replica_is_restored_onto_all_replicas(root):
    job = RecoveryJob(root, REPLICAS)
    await job.begin(save_after=1, then=0)
    job.kill("agent/0")
    job.network.hosts["model"].process.stop()
    await asyncio.sleep(90.0)
    job.network.hosts["model"].process.go_on()
    await job.save()
    restored = await job.crash()
    assert len(restored.facts["controller"]["continued"]) == ROLLOUTS
    await job.finish()


@simulated
async def test_a_replaced_agent_server_resumes_from_the_snapshot(root):
    job = RecoveryJob(root)
    await job.begin()
    job.replace("agent")
    await asyncio.sleep(2.0)
    assert {run.journal.replayed_turns for run in job.servers["agent"]._runs()} == {2}
    assert {entry.attempt_index for entry in job.trainer.rl.ledger.entries()} == {1}


@simulated
async def test_recovery_can_use_the_snapshot_that_the_job_was_restored_from(root):
    job = RecoveryJob(root)
    await job.begin(then=0)
    await job.crash()
    await asyncio.sleep(MODEL_S / 2)
    before = len(job.effects)
    job.replace("tools")
    await job.finish()
    assert len(job.effects) - before == ROLLOUTS * (TURNS - 2)


@pytest.mark.parametrize(("server", "redone"), [("agent", (0, 0)), ("tools", (0, 3 * ROLLOUTS))])
@simulated
async def test_a_snapshot_that_cannot_be_read_costs_no_rollout(root, server, redone, caplog):
    job = RecoveryJob(root)
    await job.begin()
    for snapshot in root.glob("snapshot_*"):
        shutil.rmtree(snapshot / "gym")
    job.replace(server)
    await job.finish()
    assert job.redone == redone
    assert "could not load the snapshot" in caplog.text


@simulated
async def test_a_save_does_not_lose_state_that_a_new_server_has_not_recovered_yet(root):
    job = RecoveryJob(root)
    job.config = job.configured(drain="none")
    await job.begin(save_after=3, then=-0.25)
    job.replace("tools")
    await job.save()
    await job.finish()
    assert job.redone == (0, 0)


@simulated
async def test_rollouts_survive_replacing_all_three_servers_at_once(root):
    job = RecoveryJob(root)
    await job.begin()
    for server in SINGLE:
        job.replace(server)
    await job.finish()
    assert job.redone == (2 * ROLLOUTS, ROLLOUTS)  # A restore would redo the same work.


@pytest.mark.parametrize("server", SINGLE)
@simulated
async def test_the_next_snapshot_has_every_recovered_rollout(root, server):
    job = RecoveryJob(root)
    await job.begin(save_after=1)
    job.replace(server)
    await asyncio.sleep(1.2 * MODEL_S)
    assert not (await job.save()).facts["gym"]["restarts"]
    await job.crash()
    await job.finish()


@pytest.mark.parametrize("phase", ["closing", "held"])
@pytest.mark.parametrize("server", SINGLE)
@simulated
async def test_the_job_survives_a_server_that_dies_during_a_save(root, server, phase):
    job = RecoveryJob(root)
    await job.begin(save_after=1)
    saving = job.trainer.process.start(job.trainer.engine.save())
    gate = job.servers[server].gate
    await gate.until(lambda: gate.phase == phase)
    job.kill(server)
    await saving
    job.start_server(server)
    await job.finish()
    assert isinstance(await job.save(), Saved)


# -- what is asked or answered otherwise the second time -------------------------------------------


async def add_clock_readings(task, http):
    """Add clock readings, which only the journal can reproduce."""
    added = []
    for _ in range(TURNS):
        said = {"messages": [{"content": f"{task} {added}"}]}
        await ask(http, "http://policy/v1/chat/completions", said)
        added.append(step(time.monotonic_ns)())  # The simulated clock would repeat by itself.
        assert (await ask(http, "http://tools/add", {"n": added[-1]}))["count"] == sum(added)
    return {"reward": 1.0}


@pytest.mark.parametrize(
    "mode", [{}, {"codec": None, "mode": "replay", "forkable": True}], ids=["codec", "replay"]
)
@simulated
async def test_a_loop_that_diverges_has_its_session_rewound(root, mode):
    job = RecoveryJob(root, loop=add_clock_readings, **mode)
    await job.begin()
    job.replace("agent")
    await job.results()
    assert job.start_overs() == []
    assert job.redone[0] == ROLLOUTS


@simulated
async def test_nothing_is_redone_with_a_write_ahead_journal(root):
    job = RecoveryJob(root, REPLICAS, agent={"write_ahead": True}, loop=add_clock_readings)
    await job.begin(save_after=None, then=2.5)
    assert len(list(root.glob("journals/*/*/*.jsonl"))) == ROLLOUTS
    for file in root.glob("journals/*/*/*.jsonl"):
        if file.parent.name.endswith("g0.d"):  # These rollouts run on agent/0.
            file.write_bytes(file.read_bytes() + b'{"rollout_id":')
    job.kill("agent/0")
    await job.results()
    assert (job.redone, job.start_overs()) == ((0, 0), [])
    await asyncio.sleep(1.0)
    assert not list(root.glob("journals/*/*"))


@simulated
async def test_journals_from_before_a_restore_are_removed(root):
    job = RecoveryJob(root, agent={"write_ahead": True})
    await job.begin()
    (before,) = root.glob("journals/*")
    await job.crash()
    await asyncio.sleep(1.0)
    assert not before.exists()


@simulated
async def test_a_journal_that_cannot_be_written_stops_no_rollout(root, caplog):
    job = RecoveryJob(root, agent={"write_ahead": True})
    await job.start_trainer().restore()
    (root / "journals").write_text("in the way")
    await job.finish()
    assert caplog.text.count("Could not write journals ahead") == 1


class Dice(Counter):
    """A counter that adds an amount which neither the snapshot nor the request determines."""

    throws = itertools.count(1)

    async def add(self, request):
        name = request.headers[wire.ROLLOUT]
        self.counts[name] = self.counts.get(name, 0) + 1000 * next(self.throws)
        return await super().add(request)


@simulated
async def test_a_different_tool_response_rewinds_the_rollout_to_that_call(root):
    job = RecoveryJob(root, environment=Dice)
    await job.begin()
    before = {run.rollout_id: run.record() for run in job.servers["agent"]._runs()}
    job.replace("tools")
    await asyncio.sleep(MODEL_S)
    for run in job.servers["agent"]._runs():
        same = [
            old == new
            for old, new in zip(before[run.rollout_id].entries, run.record().entries, strict=False)
        ]
        assert same[:8] == [True] * 7 + [False]  # The third `add` is the first entry to differ.
    await job.results()
    assert job.start_overs() == []


@pytest.mark.parametrize("options", [{"codec": None}, {"isolation": "shared"}])
@simulated
async def test_a_session_that_cannot_be_rewound_starts_over(root, options):
    job = RecoveryJob(root, **options)
    await job.begin(save_after=None, then=1.5)
    job.replace("tools")
    await job.results()
    assert job.start_overs() == [wire.RESTART_ONLY] * ROLLOUTS


@simulated
async def test_a_loop_that_cannot_be_replayed_starts_over(root):
    job = RecoveryJob(root, agent={"mode": "restart_only"})
    await job.begin(save_after=None, then=1.5)
    job.replace("agent")
    await job.results()
    assert job.start_overs() == [wire.RESTART_ONLY] * ROLLOUTS


@simulated
async def test_calls_whose_replies_are_not_cached_are_redone(root, monkeypatch):
    monkeypatch.setattr(limits, "KEPT_BYTES", 0)
    job = RecoveryJob(root)
    await job.begin(save_after=1, then=2)
    job.replace("agent")
    await job.finish()
    assert job.redone == (2 * ROLLOUTS, 2 * ROLLOUTS)


# -- who is given up -------------------------------------------------------------------------------


@pytest.mark.parametrize("server", ["agent/0", "tools/0", "policy/0"])
@simulated
async def test_a_returning_server_drops_the_rollouts_that_continued_elsewhere(root, server):
    job = RecoveryJob(root, REPLICAS)
    await job.begin(save_after=1)
    model, lost = (job.network.hosts[name].process for name in ("model", server))
    model.stop()
    job.network.part("trainer", server)
    await asyncio.sleep(100.0)
    assert job.servers[server].live_runs() > 0
    job.network.heal()
    await asyncio.sleep(20.0)
    assert (job.servers[server].live_runs(), lost.state) == (0, "runs")
    model.go_on()
    await asyncio.sleep(1.5 * MODEL_S)
    facts = (await job.save()).facts["gym"]
    assert (server in facts["servers"], facts["restarts"]) == (True, {})
    await job.finish()
    await job.trainer.does(job.trainer.rl.tend())
    await asyncio.sleep(1.0)
    assert [name for name, it in job.servers.items() if it.live_runs()] == []


@simulated
async def test_new_rollouts_go_straight_to_the_remaining_replicas(root):
    job = RecoveryJob(root, REPLICAS, ahead=1)
    trainer = job.start_trainer()
    trainer.pump.max_open_groups = 3
    await trainer.restore()
    job.kill("agent/0")
    await job.finish()
    assert [entry.attempt_index for entry in trainer.rl.ledger.group("p2")] == [0, 0]


@pytest.mark.parametrize(
    ("silent", "options"),
    [(("tools/0", "tools/1"), {}), (("tools/0",), {"isolation": "shared"})],
)
@simulated
async def test_a_server_that_no_replica_can_replace_is_waited_for(root, silent, options):
    job = RecoveryJob(root, REPLICAS, **options)
    await job.begin()
    stopped = [job.network.hosts[name].process for name in silent]
    for process in stopped:
        process.stop()
    await asyncio.sleep(NINE_MINUTES_S)
    assert not (await job.trainer.does(job.trainer.rl.gym.outlook())).lost
    for process in stopped:
        process.go_on()
    await job.finish()
    assert job.redone == (0, 0)


@simulated
async def test_moving_to_an_agent_server_of_another_name_uses_up_no_start_over(root):
    job = RecoveryJob(root, ("agent", "other", "policy", "tools"))
    trainer = job.start_trainer()
    trainer.rl.max_start_overs = 0
    await trainer.restore()
    job.kill("agent")
    await job.results()
    assert {entry.server for entry in trainer.rl.ledger.entries()} == {"other"}


@simulated
async def test_a_rollout_that_keeps_killing_its_tool_server_is_dropped(root, monkeypatch):
    monkeypatch.setattr(recovery_steps, "MAX_RECOVERIES", 2)

    class Deadly(Counter):
        async def add(self, request):
            if (await request.json())["n"] == 2:
                job.network.hosts["tools"].process.at_death.append(replace_soon)
                job.kill("tools")
            return await super().add(request)

    job = RecoveryJob(root, environment=Deadly, tasks=RecoveryJob.tasks[:1], group_size=1)
    replace_soon = functools.partial(job.start_server, "tools")
    trainer = job.start_trainer()
    trainer.rl.max_start_overs = 0
    await trainer.restore()
    await asyncio.wait_for(trainer.working, 3600)
    assert trainer.rl.ledger.totals.dropped == {"gave_up": 1}


@simulated
async def test_a_trainer_from_before_a_restore_cannot_clear_a_servers_state(root):
    job = RecoveryJob(root)
    await job.begin()
    actor = job.trainer.rl.gym
    old = recovery.Recall(incarnation=job.trainer.rl.incarnation - 1, forget=True)
    telling = actor._client.post_for_report(
        actor._client.servers["tools"], recovery.RECALL, old, 5.0
    )
    with pytest.raises(Exception, match=wire.STALE_FENCE):
        await job.trainer.does(telling)
    assert job.servers["tools"].live_runs() == ROLLOUTS


# -- handing over ----------------------------------------------------------------------------------


@pytest.mark.parametrize("servers", [("agent/0",), ("tools/0",), ("policy/0",), REPLICAS[::2]])
@simulated
async def test_killing_a_server_after_its_hand_over_redoes_nothing(root, servers):
    job = RecoveryJob(root, REPLICAS, loop=add_clock_readings)
    await job.begin(save_after=1)
    assert isinstance(await job.trainer.does(job.trainer.engine.hand_over(*servers)), Saved)
    await asyncio.sleep(1.5 * MODEL_S)
    assert [job.servers[server].live_runs() for server in servers] == [0] * len(servers)
    assert not {*servers} & {*(await job.save()).facts["gym"]["servers"]}
    for server in servers:
        job.kill(server)
    await job.results()
    assert (job.redone, job.start_overs()) == ((0, 0), [])


@simulated
async def test_a_server_that_has_handed_over_rejoins_after_a_restart(root):
    job = RecoveryJob(root, REPLICAS)
    await job.begin(save_after=1, then=0)
    await job.trainer.does(job.trainer.engine.hand_over("tools/0"))
    job.replace("tools/0")
    await asyncio.sleep(2.2 * MODEL_S)
    assert "tools/0" in (await job.save()).facts["gym"]["servers"]
    await job.finish()


@pytest.mark.parametrize(
    ("servers", "said"),
    [
        (("tools/0", "tools/1"), "rollouts of tools/0, tools/1"),
        (("tools/7",), "no Gym server tools/7"),
        ((["tools/0"],), "server names"),
    ],
)
@simulated
async def test_a_hand_over_that_cannot_work_changes_nothing(root, servers, said):
    job = RecoveryJob(root, REPLICAS)
    await job.begin(save_after=None)
    with pytest.raises(ValueError, match=said):
        await job.trainer.does(job.trainer.engine.hand_over(*servers))
    assert (job.held(), list(root.glob("snapshot_*"))) == ([], [])
    await job.finish()
    assert job.redone == (0, 0)
