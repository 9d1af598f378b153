"""The fast path for reading snapshot records agrees with the slow path, which explains errors."""

from __future__ import annotations

import copy
import gc
import json
from collections.abc import Iterator
from typing import Any

import cattrs
import pytest
from attrs import frozen
from hypothesis import given

from quiesce.fsm.ports.store import Fence
from quiesce.fsm.running import gc_control
from quiesce.participants.gym.protocol import wire
from quiesce.util import strict
from quiesce.util.jsontext import loads
from tests.unit.quiesce.util.strategies import VALUES

REPORT = wire.WireReport(
    phase="staged",
    fence=Fence("root", 2, 0),
    blockers=("p0_g0",),
    counts={"continuations": 1},
    continuations=(wire.Continuation(1, "p0_g0", 0, "p0_g0", None, {"tools": 1}),),
    rows={"p0_g0": ("p0_g0/call-1",)},
    finished=(wire.ResultRef("p1_g0", 0, "ab"),),
)
REPLY = wire.RunReply(
    rollout_id="p0_g0", attempt_index=0, result={"reward": 0.5}, result_digest="ab",
    rows=("p0_g0/call-1",), turns=1, replayed=0,
)  # fmt: skip
OTHERS = (
    None,
    True,
    -1,
    2**70,
    1.0,
    float("nan"),
    "",
    "p0_g0",
    [],
    {},
    [1],
    ["a"],
    {"a": 1},
    "\ud800",
)


def places(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    yield path
    if isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from places(inner, (*path, key))


def changed(value: Any) -> Iterator[Any]:
    """Yield copies of `value` with one item replaced, one item removed or one key added."""
    for *way, last in filter(None, places(value)):
        for other in (*OTHERS, "gone", "more"):
            anew = copy.deepcopy(value)
            holder = anew
            for key in way:
                holder = holder[key]
            if other == "gone":
                del holder[last]
            elif other == "more" and isinstance(holder, dict):
                holder["more"] = 1
            else:
                holder[last] = other
            yield anew


@pytest.mark.parametrize("value", [REPORT, REPLY], ids=["report", "reply"])
def test_the_fast_path_agrees_with_cattrs(value: Any) -> None:
    kind, fast, refused = type(value), 0, 0
    for data in (strict.write(value), *changed(strict.write(value))):
        try:
            careful = strict._converter().structure(data, kind)
        except (cattrs.BaseValidationError, TypeError, ValueError):
            careful, refused = None, refused + 1
        made = strict._convert_fast(kind, data)
        assert made is None or repr(made) == repr(careful), data
        fast += made is not None
    assert strict._convert_fast(kind, strict.write(value)) == value
    assert fast > 10
    assert refused > 100


def test_floats_are_left_to_cattrs() -> None:
    """The fast path uses msgspec, which would accept NaN."""

    @frozen
    class Timed:
        took_s: float

    with pytest.raises(strict.BadInput, match="expected a number"):
        strict.read(Timed, {"took_s": float("nan")}, "a time")


@given(VALUES)
def test_json_is_read_as_the_standard_library_reads_it(value: Any) -> None:
    try:
        data = json.dumps(value).encode()
    except (TypeError, ValueError):
        return
    assert repr(loads(data)) == repr(json.loads(data))


@pytest.mark.parametrize(
    "data",
    [
        b'{"n":123456789012345678901234567890}', b"[-0,0.1,1e999,NaN,5e-324]", b'{"a":1,"a":2}',
        b'"\\ud800"', b'"\xed\xa0\x80"', b' {"a" : 1} ', b"[" * 600 + b"]" * 600,
    ],
)  # fmt: skip
def test_unusual_json_is_read_as_the_standard_library_reads_it(data: bytes) -> None:
    assert repr(loads(data)) == repr(json.loads(data))


@pytest.mark.parametrize("data", [b"", b"{}{}", b'{"a":1}x', b"{'a':1}", b'"\x01"', b"\xff", b"01"])
def test_invalid_json_is_rejected(data: bytes) -> None:
    with pytest.raises((json.JSONDecodeError, UnicodeDecodeError)):
        loads(data)


def test_objects_from_a_bulk_allocation_skip_the_young_generations() -> None:
    """Otherwise a young collection could scan millions of objects while rollouts wait."""
    with gc_control.bulk_allocation():
        built = [[number] for number in range(10_000)]
    young = {id(thing) for generation in (0, 1) for thing in gc.get_objects(generation)}
    assert not young.intersection(map(id, built))
