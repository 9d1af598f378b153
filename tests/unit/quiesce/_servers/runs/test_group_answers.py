"""An answer of a stateless tool waits only for the calls of its own group's other members."""

import asyncio

import pytest

from quiesce._servers.runs import group_answers


@pytest.mark.parametrize(
    ("other", "service", "waits"),
    [
        ("p0_g1", "judge", True),
        ("p0_g0", "judge", False),
        ("p1_g1", "judge", False),
        ("p0_g1", "search", False),
    ],
)
async def test_an_answer_waits_for_its_siblings(monkeypatch, other, service, waits):
    monkeypatch.setattr(group_answers, "QUIET_S", 600)
    answers = group_answers.GroupAnswers()
    with answers.unanswered(other, service) as later:
        with answers.unanswered("p0_g0", "judge") as calls:
            pass
        first = asyncio.create_task(calls.until_answers_end("p0_g0"))
        await asyncio.sleep(0)
        assert first.done() != waits
    await later.until_answers_end(other)
    assert first.done()
