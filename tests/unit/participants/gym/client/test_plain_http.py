"""A message that is taken for plain means the same to h11."""

from __future__ import annotations

from itertools import product

import h11
import httpx

from quiesce.participants.gym.client.plain_http import encode_request, parse_response

NAMES = b"a|A_b-1||a | a|a: b|a\r\nb|\xe9|Host|content-length|Connection|Transfer-Encoding|Upgrade"
VALUES = b"2|3|+2|2, 2|| | a|a |a  b|a\tb|a\rb|a\nb: c|a\r\nb: c|\0|\xe9|close|keep-alive|chunked"
HEADERS = [
    [*before, header]
    for before in ([], [(b"Content-Length", b"2")])
    for header in product(NAMES.split(b"|"), VALUES.split(b"|"))
]


def test_plain_requests_are_encoded_as_h11_does() -> None:
    plain = 0
    for more, body in product(HEADERS, (b"", b"ok")):
        headers = [(b"Host", b"a"), *more]
        request = httpx.Request("PUT", "http://a/b", headers=headers, stream=httpx.ByteStream(body))
        if (encoded := encode_request(request)) is not None:
            plain += 1
            client = h11.Connection(h11.CLIENT)
            head = h11.Request(method="PUT", target="/b", headers=headers)
            events = (head, h11.Data(body), h11.EndOfMessage())
            assert b"".join([encoded[0], *encoded[1]]) == b"".join(map(client.send, events))
            assert client.our_state is h11.DONE
    assert plain > 30


def test_plain_responses_are_parsed_as_h11_does() -> None:
    plain = 0
    firsts = (b"1.1 200 OK", b"1.1 500 ", b"1.1 200", b"1.0 200 OK", b"1.1 204 A", b"1.1 100 A")
    for first, headers in product(firsts, HEADERS):
        data = b"\r\n".join([b"HTTP/" + first, *map(b": ".join, headers), b"", b""])
        assert parse_response(data[:-1]) is None
        if (head := parse_response(data)) is not None:
            plain += 1
            client = h11.Connection(h11.CLIENT)
            client.send(h11.Request(method="GET", target="/", headers=[("host", "a")]))
            client.receive_data(data + b"body")
            event, body, _ = (client.next_event() for _ in range(3))
            sizes = (len(data), len(body.data))
            assert head == (event.status_code, event.reason, event.headers.raw_items(), *sizes)
            assert client.their_state is h11.DONE
    assert plain > 30
