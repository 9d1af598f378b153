"""Notes the calls that tools receive, and compares them between the runs of a task."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from attrs import frozen

from quiesce.checks.in_process import read_body
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http.asgi import App
from quiesce.servers.resource.request_log import is_replaying

SHOWN_CHARS = 200
Parts = dict[str, str]  # The parts of a call, by the text that precedes each in a message.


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

    def parts(self) -> Parts:
        """Return its query, and its body or else the fields of the JSON object in that."""
        query = self.route.partition("?")[2]
        parts = {"?": query} if query else {}
        try:
            fields = json.loads(self.body).items()
        except (ValueError, AttributeError):
            return parts | {"": self.body.decode(errors="backslashreplace")}
        return parts | {f"{name}=": json.dumps(value, sort_keys=True) for name, value in fields}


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

    What varies among the undisturbed runs, such as a field with an id, is not compared. A rollout
    that `ran_again` may repeat its calls, but must make the same ones.
    """
    first, *later = ({call.endpoint for call in calls} for calls in undisturbed)
    # If paths have ids in them, every run has endpoints of its own.
    has_fixed_paths = all(endpoints == first for endpoints in later)
    new = {call.endpoint for call in restored} if has_fixed_paths else set()
    for endpoint in sorted(first | new):
        runs = [
            [call.parts() for call in calls if call.endpoint == endpoint]
            for calls in (restored, *undisturbed)
        ]
        varying = _varying_parts(runs[1:])
        made, expected, *others = (_counts(calls, varying) for calls in runs)
        if any(other != expected for other in others):
            continue
        for call in [*sorted(made), *sorted(expected)]:
            is_repeat = ran_again and made[call] and expected[call]
            if made[call] != expected[call] and not is_repeat:
                text = f"{endpoint} {call[:SHOWN_CHARS]}".rstrip()
                return f"the tool's count of {text} is {made[call]}, not {expected[call]}"
    return ""


def _varying_parts(runs: Sequence[Sequence[Parts]]) -> set[str]:
    """Return the names of the parts whose values differ between these runs."""
    first, *others = (Counter(item for call in calls for item in call.items()) for calls in runs)
    return {name for other in others for name, _ in (first - other) + (other - first)}


def _counts(calls: Sequence[Parts], varying: set[str]) -> Counter[str]:
    return Counter(
        " ".join(f"{name}{value}" for name, value in sorted(call.items()) if name not in varying)
        for call in calls
    )
