"""Server-sent events: cut out of any pieces, read and written."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.participants.rollouts.model_apis import sse


@pytest.mark.parametrize("end", [b"\n\n", b"\r\n\r\n", b"\r\r"])
def test_events_of_any_line_end_and_in_any_pieces(end):
    line = end[: len(end) // 2]
    body = b": comment" + end + b"event: x" + line + b'data: {"a":' + line + b"data: 1}" + end
    for size in (1, 2, 3, 5, len(body)):
        cutter, events = sse.EventSplitter(), []
        for at in range(0, len(body), size):
            events += cutter.feed(body[at : at + size])
        assert events == list(sse.split_events(body))
        assert cutter.rest() == b""
    assert b"".join(events) == body
    assert list(map(sse.data_of, events)) == [None, {"a": 1}]


@pytest.mark.parametrize("data", [{"a": 1}, {"type": "x", "b": "ü"}, "[DONE]"])
def test_an_event_says_what_it_was_made_of(data):
    assert sse.data_of(sse.event_of(data)) == data


def by_the_standard(body):
    """The data of each event that is dispatched, line by line as in HTML 9.2.6."""
    data = []
    for line in body.replace(b"\r\n", b"\n").replace(b"\r", b"\n").split(b"\n"):
        if line == b"data" or line.startswith(b"data:"):
            data.append(line[5:].removeprefix(b" "))
        elif not line:
            yield b"\n".join(data)
            data = []


@given(st.lists(st.sampled_from([b"data", b"data:a", b":", b" ", b"\x0c", b"\n", b"\r"])))
def test_any_stream_says_what_the_standard_reads_in_it(pieces):
    cutter, body = sse.EventSplitter(), b"".join(pieces)
    events = [*(event for piece in pieces for event in cutter.feed(piece)), cutter.rest()]
    assert b"".join(events) == body
    said = filter(None, map(sse.text_of, events))
    assert list(said) == list(filter(None, by_the_standard(body + b"\n\n")))
