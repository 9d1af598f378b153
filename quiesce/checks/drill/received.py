"""Notes the calls that tools receive, and compares them between the runs of a task."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from attrs import frozen

from quiesce.checks.in_process import read_body
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http.asgi import App
from quiesce.servers.resource.request_log import is_replaying

SHOWN_CHARS = 200


@frozen
class ReceivedCall:
    """A call that has reached a tool's app.

    Attributes:
        route: Such as `POST shop/add?item=tea`.
        request_id: It is the same if the call is repeated because a crash has undone it.
    """

    route: str
    body: bytes
    request_id: str

    @property
    def endpoint(self) -> str:
        return self.route.partition("?")[0]


Received = frozenset[ReceivedCall]


def noting_calls(app: App, tool: str, note: Callable[[ReceivedCall], None]) -> App:
    """Wrap a tool's app, to note each request except those that only rebuild a session."""

    async def wrapped(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http" or is_replaying():
            await app(scope, receive, send)
            return
        body = await read_body(receive)
        query = f"?{scope['query_string'].decode()}" if scope["query_string"] else ""
        request_id = dict(scope["headers"]).get(wire.REQUEST.encode(), b"").decode()
        note(ReceivedCall(f"{scope['method']} {tool}{scope['path']}{query}", body, request_id))
        pieces = iter([{"type": "http.request", "body": body, "more_body": False}])

        async def receive_again() -> Any:
            message = next(pieces, None)
            return await receive() if message is None else message

        await app(scope, receive_again, send)

    return wrapped


def received_difference(
    restored: Received, undisturbed: Sequence[Received], *, ran_again: bool
) -> str:
    """Describe a call that the tools have received more or less often, or return "".

    Endpoints whose calls vary among the undisturbed runs, as they do with an id in them, are not
    compared. A rollout that `ran_again` may repeat its calls, but must make the same ones.
    """
    first, *later = ({call.endpoint for call in calls} for calls in undisturbed)
    # If paths have ids in them, every run has endpoints of its own.
    has_fixed_paths = all(endpoints == first for endpoints in later)
    new = {call.endpoint for call in restored} if has_fixed_paths else set()
    for endpoint in sorted(first | new):
        made, expected, *others = (_counts(calls, endpoint) for calls in (restored, *undisturbed))
        if any(other != expected for other in others):
            continue
        for call in [*sorted(made), *sorted(expected)]:
            is_repeat = ran_again and made[call] and expected[call]
            if made[call] != expected[call] and not is_repeat:
                route, body = call
                text = f"{route} {body[:SHOWN_CHARS].decode(errors='backslashreplace')}".rstrip()
                return f"the tool's count of {text} is {made[call]}, not {expected[call]}"
    return ""


def _counts(calls: Received, endpoint: str) -> Counter[tuple[str, bytes]]:
    return Counter((call.route, call.body) for call in calls if call.endpoint == endpoint)
