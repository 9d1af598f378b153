"""Which conversations of a program are at work, as far as their requests and replies tell (P3)."""

from __future__ import annotations

from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.servers.program import replies
from quiesce.participants.gym.servers.program.requests import Request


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
        if replies.calls_tools(reply):
            self.working[request.end] = replies.ids_in(reply)
