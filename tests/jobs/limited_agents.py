"""Agents that report their settings, or that ignore the limit on their turns."""

from quiesce._replay.context import current_run
from quiesce._replay.executing import current_watch
from tests.jobs import agents


def request_for(task, turn, model="policy"):
    messages = [{"role": "user", "content": agents.prompt_of(task)}] * (2 * turn + 1)
    return {
        "url": "http://policy/v1/chat/completions",
        "json": {"model": model, "messages": messages},
    }


async def probe(task):
    """Ignore all errors, call a judge and a tool after the last turn, and report the settings."""
    for turn in range(task["turns"]):
        await agents.client.post(**request_for(task, turn))
    await agents.client.post(**request_for(task, 9, "judge"))
    run = current_run()
    return {
        "tool": (await agents.client.post("http://counter/add", json={"n": 7})).json(),
        "limit_s": current_watch()._progress.limit_s,
        "has_real_clock": run.has_real_clock,
        "replays_effects": run.replays_effects,
        "retries_calls": run.transport._router.retries.repeats,
    }


def never_stops(task):
    turn = 0
    while True:
        turn += agents.blocking_client.post(**request_for(task, turn)).is_success


async def never_stops_async(task):
    turn = 0
    while True:
        turn += (await agents.client.post(**request_for(task, turn))).is_success
