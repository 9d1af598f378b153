"""Sends a sample of token mode to an agent that reads it while it is generated (W14)."""

from __future__ import annotations

import math
import uuid
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate

from quiesce.fsm.running.timing import now_s
from quiesce.models.apis import sse
from quiesce.servers.policy.reply_stream import ReplyStream
from quiesce.servers.policy.tokens.interface import LiveReply, Send
from quiesce.servers.policy.tokens.routes import stream_reply

HEAD = stream_reply([])
KEEP_ALIVE_S = 1.0
# vLLM parses all earlier tokens again for each group. Groups that grow keep that work linear.
GROUP_FRACTION = 1 / 8
MAX_GROUP_S = 5.0


class LiveSample:
    """One sample's events. Each attempt of its call sends them from the start, byte for byte.

    Attributes:
        id: What a caller names in order to get the rest of this sample, and of no other.
    """

    def __init__(self, reply: LiveReply) -> None:
        self.id = uuid.uuid4().hex
        self.reply = reply
        self._sent_events = 0
        self._sent_s = -math.inf
        self._parsed_tokens = 0
        self._parsed_s = -math.inf

    def begin_attempt(self, stream: ReplyStream) -> None:
        stream.sample_id = self.id
        self._sent_events = 0
        self.flush(stream)

    async def extend(self, stream: ReplyStream, send: Send, ids: Sequence[int]) -> None:
        """Send the text of the tokens so far, or else a sign that the generation continues."""
        new_tokens = len(ids) - self._parsed_tokens
        is_large = new_tokens >= self._parsed_tokens * GROUP_FRACTION
        if new_tokens and (is_large or now_s() >= self._parsed_s + MAX_GROUP_S):
            await self.reply.extend(send, list(ids))
            self._parsed_tokens = len(ids)
            self._parsed_s = now_s()
        is_silent = 0 < self._sent_events == len(self.reply.events)
        if is_silent and now_s() >= self._sent_s + KEEP_ALIVE_S:
            self.reply.keep_alive(ids)
        self.flush(stream)

    def flush(self, stream: ReplyStream) -> None:
        if events := self.reply.events[self._sent_events :]:
            stream.add(HEAD, b"".join(events))
            self._sent_events += len(events)
            self._sent_s = now_s()

    def events_within(self, taken_bytes: float) -> int:
        return bisect_right(list(accumulate(map(len, self.reply.events))), taken_bytes)

    def has_text_after(self, taken_bytes: float) -> bool:
        return sse.has_content(b"".join(self.reply.events[self.events_within(taken_bytes) :]))
