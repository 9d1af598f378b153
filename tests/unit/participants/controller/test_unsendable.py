"""A task or result that can never be sent is reported, and only its group is dropped (W39)."""

from __future__ import annotations

import asyncio
import json
import threading

import numpy as np
import pytest
from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.controller.loader import ListLoader
from quiesce.participants.controller.pumps import BAD_TASK, MAX_BAD_TASKS
from quiesce.participants.controller.restoring import GAVE_UP
from quiesce.participants.data_plane.plane import TRAIN
from quiesce.participants.gym.protocol import wire
from tests.controller_support import ControllerHarness, settle, until, world
from tests.unit.participants.controller.scripted_server import Server, http, job, play, result
from tests.unit.participants.controller.support import asked, opened, rollout_pump, tasks

NAN_REWARD = f"{wire.UNSENDABLE}: result.reward: nan"
TOO_LARGE = json.dumps({"error": {"code": wire.TOO_LARGE, "detail": "64 MiB"}}).encode()
HOPELESS = {  # Each key is the text that the log must contain.
    "result.reward: nan": lambda request: http(result(request, result=None, error=NAN_REWARD)),
    "`reward`: [0.5]": lambda request: http(result(request, result={"reward": [0.5]})),
    "`reward`: True": lambda request: http(result(request, result={"reward": True})),
    "`reward`: 1000": lambda request: http(result(request, result={"reward": 10**400})),
    "the task is too large": lambda _: http(TOO_LARGE, "413 Payload Too Large"),
}


def with_values(*values: object, epochs: int | None = 1, **options: object) -> ControllerHarness:
    trainer = world(**options)
    trainer.gym.auto = True
    trainer.rl.loader = ListLoader([{"value": value} for value in values], epochs)
    return trainer


async def test_an_unsendable_prompt_is_logged_once_and_the_other_prompts_continue(caplog):
    trainer = with_values(threading.Lock(), np.int64(3))
    await rollout_pump(trainer).run()
    assert asked(trainer) == ["p1_g0", "p1_g1"]
    assert trainer.rl.ledger.totals.dropped == {BAD_TASK: 1}
    (said,) = caplog.messages
    assert said.startswith("p0 (prompt 0) is dropped: the task cannot be sent: task.value")


@pytest.mark.parametrize("epochs", [1, None])
async def test_a_data_set_without_any_sendable_task_raises(epochs):
    with pytest.raises(ExceptionGroup) as raised:
        await rollout_pump(with_values(threading.Lock(), threading.Lock(), epochs=epochs)).run()
    assert raised.group_contains(ValueError, match="data set.*task.value")


async def test_many_bad_prompts_among_good_ones_do_not_end_the_job():
    trainer = with_values(0, *[threading.Lock()] * (MAX_BAD_TASKS // 2), epochs=3)
    await rollout_pump(trainer, max_open_groups=9).run()
    assert trainer.rl.conservation()["buffered"] == 3


@pytest.mark.parametrize("said", HOPELESS)
async def test_a_rollout_with_an_unsendable_task_or_result_is_not_retried(said, caplog):
    server = Server(HOPELESS[said], times=1_000)
    async with job(server) as rl:
        await play(rl)
        assert (rl.ledger.totals.dropped, rl.conservation()["buffered"]) == ({GAVE_UP: 1}, 2)
    assert server.asked.count("p1_g0") == 1
    assert said in caplog.text


async def test_no_sibling_restarts_while_its_group_is_being_dropped():
    trainer = world(tasks=1)
    keys = trainer.plane.keys

    async def slow_keys(partition):
        """The sibling starts over while the drop waits for the data plane."""
        if trainer.rl.dropping and not trainer.gym.auto:
            trainer.gym.auto = True
            trainer.gym.runs["p0_g1"].waiting.pop().set_exception(Refused(wire.NO_CONTINUATION))
            await settle(100)
        return await keys(partition)

    trainer.plane.keys = slow_keys
    pump = asyncio.create_task(rollout_pump(trainer).run())
    await until(lambda: len(trainer.gym.runs) == 2)
    trainer.gym.end("p0_g0", reward=[])
    await pump
    assert asked(trainer) == ["p0_g0", "p0_g1"]


async def test_a_trainers_own_loader_and_rows_may_use_numpy():
    trainer = with_values(0, assemble=lambda *_: {"mask": np.ones(2, int)})
    draw = trainer.rl.loader.draw
    trainer.rl.loader.draw = lambda: np.int64(draw())
    await rollout_pump(trainer).run()
    assert (await trainer.plane.get_rows(TRAIN, ["p0_g0"]))["p0_g0"]["mask"] == [1, 1]
    assert trainer.save().records["ledger"][0]["prompt"] == 0


async def test_a_failing_assemble_function_drops_the_group():
    trainer = with_values(0, assemble=lambda _, reply: reply.result["score"], max_start_overs=0)
    await rollout_pump(trainer).run()
    assert trainer.rl.ledger.totals.dropped == {GAVE_UP: 1}


async def test_a_step_names_the_unsendable_key_of_a_task_before_anything_is_drawn():
    trainer, steps = opened()
    with pytest.raises(ValueError, match=r"task 1 of step 1 cannot be sent: task\.n"):
        await steps.play(1, [{"n": 0}, {"n": threading.Lock()}])
    assert trainer.rl.loader.drawn == 0
    rows = await steps.play(np.int64(1), [{"n": np.int64(0)}])
    assert await steps.play(1, [{"n": 0}]) == rows
    assert trainer.save().records["totals"][0]["trained_step"] == 0


async def test_a_step_reports_which_value_of_a_result_cannot_be_sent(monkeypatch):
    trainer, steps = opened()
    reply = trainer.gym.reply
    with monkeypatch.context() as patch:
        patch.setattr(trainer.gym, "reply", lambda run: evolve(reply(run), error=NAN_REWARD))
        with pytest.raises(Refused, match=r"step 1: .*result\.reward: nan"):
            await steps.play(1, tasks(1))
    assert len(await steps.play(1, tasks(1))) == 4
