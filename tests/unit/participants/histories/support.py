"""Histories for the tests of archives and exports."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from attrs import evolve

from quiesce.participants.histories.history import History
from quiesce.query.search import read
from tests.unit.participants.histories.sample_histories import history_of, model_call, says


def ended(name: str = "p0_g0", **more: Any) -> History:
    history = history_of([model_call([says("user", "Hello")], "Hi")], finished=True)
    return evolve(history, **{"rollout_id": name, "result": {"reward": 1.0}, **more})


def ids_in(folder: Path) -> list[str]:
    return [history.rollout_id for history in read(folder)]


def calling(*arguments):
    calls = [
        {"id": f"c{number}", "function": {"name": "run", "arguments": text}}
        for number, text in enumerate(arguments)
    ]
    return says("assistant", None, reasoning_content="Hm.", tool_calls=calls)


def interleaved():
    """A sub-agent reuses the id of a tool call that is still open. Then the history is replaced."""
    start, first = [says("system", "Be brief."), says("user", "Go.")], calling('{"n": 1}', "{oops")
    results = [says("tool", "bad", tool_call_id="c1"), says("tool", "one", tool_call_id="c0")]
    summary = [says("assistant", "So far."), says("tool", "orphan", tool_call_id="gone")]
    return history_of(
        [
            model_call(start, {"choices": [{"message": first}]}),
            model_call([says("user", "Sub-task.")], {"choices": [{"message": calling("{}")}]}),
            model_call([*start, first, *results], "Done."),
            model_call(summary, "Really."),
        ]
    )
