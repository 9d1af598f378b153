"""Infers from requests and replies which of a program's conversations are using tools (P3)."""

from __future__ import annotations

from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.servers.program import replies
from quiesce.participants.gym.servers.program.requests import Request


class Conversations:
    """Tracks a program's conversations, each identified by the digest of its last request.

    Attributes:
        working: The conversations whose last reply called a tool and that have sent no request
            since, each with the ids in that reply.
    """

    def __init__(self) -> None:
        self.working: dict[str, set[str]] = {}
        self._ends, self._replies = set[str](), 0

    def asked(self, request: Request) -> int:
        """Record a request, and return how many replies in its history bypassed the gateway."""
        known = [at for at, prefix in enumerate(request.prefixes, 1) if prefix in self._ends]
        self._ends.add(request.end)
        back = self.working.keys() & request.prefixes
        if not back:  # some programs shorten old messages
            answers = request.last_ids
            back = {end for end, ids in self.working.items() if not ids.isdisjoint(answers)}
        if not back and not known and request.tools:
            # A new conversation with tools is taken for their sub-agent, so they are waiting.
            back = set(self.working)
        for end in back:
            del self.working[end]
        return max(0, request.turns_after(known[0]) - self._replies) if known else 0

    def answered(self, request: Request, reply: Reply) -> None:
        """Record a reply, and mark its conversation as working if the reply calls a tool."""
        self._replies += reply.good
        if replies.calls_tools(reply):
            self.working[request.end] = replies.ids_in(reply)
