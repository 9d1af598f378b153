"""Server-sent events: splitting them from arbitrary chunks, reading them and writing them."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.models.apis import sse


@pytest.mark.parametrize("end", [b"\n\n", b"\r\n\r\n", b"\r\r"])
def test_events_are_split_with_any_line_ending_and_chunk_size(end):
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
def test_data_round_trips_through_an_event(data):
    assert sse.data_of(sse.event_of(data)) == data


def by_the_standard(body):
    """Yield the data of each dispatched event, parsing line by line as in HTML 9.2.6."""
    data = []
    for line in body.replace(b"\r\n", b"\n").replace(b"\r", b"\n").split(b"\n"):
        if line == b"data" or line.startswith(b"data:"):
            data.append(line[5:].removeprefix(b" "))
        elif not line:
            yield b"\n".join(data)
            data = []


@given(st.lists(st.sampled_from([b"data", b"data:a", b":", b" ", b"\x0c", b"\n", b"\r"])))
def test_any_stream_is_parsed_as_the_standard_specifies(pieces):
    cutter, body = sse.EventSplitter(), b"".join(pieces)
    events = [*(event for piece in pieces for event in cutter.feed(piece)), cutter.rest()]
    assert b"".join(events) == body
    said = filter(None, map(sse.text_of, events))
    assert list(said) == list(filter(None, by_the_standard(body + b"\n\n")))
