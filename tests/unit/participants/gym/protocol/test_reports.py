"""A report's typed fields travel as the counts that released servers and trainers know."""

import pytest

from quiesce.participants.gym.protocol.wire import Report, WireReport


@pytest.mark.parametrize(
    ("fields", "counts"),
    [
        ({}, {}),
        ({"can_capture": True}, {"captures": 1}),
        ({"has_ledger": True}, {"ledgers": 1}),
        ({"has_ledger": False}, {"ledgers": 0}),
        ({"delays_shutdown": True}, {"delays_shutdown": 1}),
        ({"runs_aligning": 2}, {"aligning": 2}),
        ({"runs_in_tools": 3}, {"stateless_calls": 3}),
    ],
)
def test_a_field_is_sent_as_its_released_count(fields, counts):
    report = Report("open", counts={"rows": 5}, **fields)
    sent = WireReport("open", counts={"rows": 5, **counts})
    assert report.to_wire() == sent
    assert {type(count) for count in report.to_wire().counts.values()} == {int}
    assert Report.from_wire(sent) == report
