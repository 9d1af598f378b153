"""Which conversations of a program are at work, as far as their requests and replies tell (P3)."""

from __future__ import annotations

import re

from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.servers.program.requests import Request

# In a reply of any API, streamed or not. A text cannot match: its quotes are escaped.
_CALLS_TOOLS = re.compile(
    rb'"tool_calls"\s*:\s*\[\s*\{|"type"\s*:\s*"(tool_use|(function|custom_tool|local_shell)_call)"'
)


class Conversations:
    """Each is known by its last request.

    working: told to use a tool, and not heard of since. parents: those of them after which a new
    conversation with tools began. Their tool is a sub-agent, so they wait.
    """

    def __init__(self) -> None:
        self.working, self.parents = set[str](), set[str]()
        self._ends = set[str]()

    def asked(self, request: Request) -> int:
        """Returns how many new replies in its history did not come through the door."""
        known = [at for at, prefix in enumerate(request.prefixes, 1) if prefix in self._ends]
        self._ends.add(request.end)
        self.working.difference_update(request.prefixes)
        self.parents.difference_update(request.prefixes)
        if not known and request.tools:
            self.parents |= self.working
            self.working.clear()
        return max(0, request.turns_after(known[-1]) - 1) if known else 0

    def answered(self, request: Request, reply: Reply) -> None:
        if reply.good and _CALLS_TOOLS.search(reply.body):
            self.working.add(request.end)
