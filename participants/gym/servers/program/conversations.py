"""Which conversations of a program are at work, as far as their requests and replies tell (P3)."""

from __future__ import annotations

import re

from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.servers.program.requests import Request

# In a reply of any API, streamed or not. A text cannot match: its quotes are escaped.
_CALLS_TOOLS = re.compile(
    rb'"tool_calls"\s*:\s*\[\s*\{|"type"\s*:\s*"(tool_use|(function|custom_tool|local_shell)_call)"'
)
_ID = re.compile(rb'"(?:call_)?id"\s*:\s*"([^"\\]+)"')


class Conversations:
    """Each is known by its last request. working: those that were told to use a tool and have not
    been heard of since, each with the ids in that reply."""

    def __init__(self) -> None:
        self.working: dict[str, set[str]] = {}
        self._ends, self._replies = set[str](), 0

    def asked(self, request: Request) -> int:
        """Returns how many replies in its history did not come through the door."""
        known = [at for at, prefix in enumerate(request.prefixes, 1) if prefix in self._ends]
        self._ends.add(request.end)
        back = self.working.keys() & request.prefixes
        if not back:  # some programs shorten old messages
            answers = request.last_ids
            back = {end for end, ids in self.working.items() if not ids.isdisjoint(answers)}
        if not back and not known and request.tools:
            back = set(self.working)  # it is their sub-agent, so they wait
        for end in back:
            del self.working[end]
        return max(0, request.turns_after(known[0]) - self._replies) if known else 0

    def answered(self, request: Request, reply: Reply) -> None:
        self._replies += reply.good
        if reply.good and _CALLS_TOOLS.search(reply.body):
            ids = _ID.findall(reply.body)
            self.working[request.end] = {found.decode(errors="replace") for found in ids}
