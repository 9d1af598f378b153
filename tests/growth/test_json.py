"""Parsing and rejecting JSON takes linear time, wherever the error is."""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable
from typing import Any

import pytest

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http.asgi import parse_message
from quiesce.util.errors import BadValue
from quiesce.util.jsontext import strict_loads
from quiesce.util.strict import encoded
from tests.growth.cpu_time import assert_linear


def key_twice(size: int) -> None:
    keys = ",".join(f'"k{number}":1' for number in range(size))
    with pytest.raises(ValueError, match="the same key twice: k7"):
        strict_loads(f'{{{keys},"k7":2}}'.encode())


def nan_at_the_end(size: int) -> None:
    turns = [{"text": "ä", "scores": [1.5, None]} for _ in range(size // 4)]
    state = {"books": {"open": {"turns": [*turns, {"scores": [math.nan]}]}}}
    with pytest.raises(BadValue, match=r"turns\[\d+\].scores\[0\]: nan"):
        encoded(state, "state.json")


@pytest.mark.parametrize("refuse", [key_twice, nan_at_the_end])
def test_rejecting_json_takes_linear_time(refuse: Callable[[int], None]) -> None:
    assert_linear(refuse)


# -- messages --------------------------------------------------------------------------------------

CONTROL = {"fence": {"root": "r", "incarnation": 1, "sequence": 1}, "label": "", "timeout_s": 1.0}
FINISHED = {"rollout_id": "p1", "attempt_index": 0, "result_digest": ""}
WRONG: dict[str, Callable[[int], tuple[type, dict[str, Any]]]] = {
    "every member of a list": lambda n: (wire.Retire, {"incarnation": 1, "rollouts": [1] * n}),
    "every object of a list": lambda n: (wire.Acknowledge, {"incarnation": 1, "results": [{}] * n}),
    "the last object of a list": lambda n: (
        wire.Acknowledge, {"incarnation": 1, "results": [FINISHED] * n + [{}]}
    ),
    "every value of a mapping": lambda n: (
        wire.Precopy, CONTROL | {"delta": {"gone": {f"{k}": [1] for k in range(n)}}}
    ),
    "every key": lambda n: (wire.Control, CONTROL | {f"{k}": 1 for k in range(n)}),
    "every key of each object": lambda n: (
        wire.Acknowledge,
        {"incarnation": 1, "results": [{f"{k}": 1 for k in range(10)}] * (n // 10)},
    ),
}  # fmt: skip


@pytest.mark.parametrize("wrong", WRONG)
def test_a_message_full_of_errors_is_rejected_with_little_work_per_item(wrong: str) -> None:
    """Work is counted in lines run, including cattrs'. Describing one error takes hundreds."""

    def lines(size: int) -> int:
        kind, message = WRONG[wrong](size)
        body, count = json.dumps(message).encode(), 0

        def trace(frame: Any, event: str, _: Any) -> Any:
            nonlocal count
            count += event == "line"
            return trace

        before = sys.gettrace()
        sys.settrace(trace)
        try:
            with pytest.raises(Refused) as refused:
                parse_message(kind, body, "a message")
        finally:
            sys.settrace(before)
        assert refused.value.code == wire.BAD_REQUEST
        return count

    lines(10)
    assert lines(5_000) - lines(1_000) < 50 * 4_000
