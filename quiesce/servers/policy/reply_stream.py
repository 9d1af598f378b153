"""Buffers a streamed reply for one writer and many readers, each of which reads from the start."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

from quiesce.servers.http import correction
from quiesce.servers.policy.model_time import end_silence
from quiesce.util.reply import Reply


class ReplyStream:
    """A reply that may still be streaming.

    Attributes:
        head: The status and headers, or None until the first piece arrives.
        correctable: Whether its readers accept a correction, which replaces the reply (W15).
        is_live: Whether an agent reads the current sample as it arrives.
        sample_id: Names a live sample that a later attempt of the call can continue.
        taken_bytes: How much of a live stream the agent has taken, once it has said so.
        on_taken: Called when it says so.
        ended: Whether the stream has ended.
        broken: Whether it ended before the reply was complete.
    """

    is_live = False
    sample_id = ""
    _rest_at = 0  # the position of the first piece after `AWAITS_READER`
    taken_bytes: float | None = None
    on_taken: Callable[[], None] | None = None

    def __init__(self, *, correctable: bool = False) -> None:
        self.head: Reply | None = None
        self.correctable = correctable
        self.ended = self.broken = False
        self._pieces: list[bytes] = []
        self._grown: asyncio.Event | None = None  # Created lazily, since every call has a stream.

    def add(self, head: Reply, piece: bytes) -> None:
        """Append bytes of a streamed model reply, and wake the readers.

        `head` has the status and headers, and is ignored after the first piece. If the model call
        is retried, the new bytes are appended too, which keeps readers from timing out.
        """
        if piece:
            end_silence()
            self.head = self.head or head
            self._pieces.append(piece)
            self._notify_readers()

    @property
    def has_live_sample(self) -> bool:
        """Whether a sample has begun for a live reader, who can take a part of no other."""
        return self.is_live and self.head is not None

    @property
    def live_headers(self) -> tuple[tuple[str, str], ...]:
        """The headers that tell a caller how its agent may read this stream."""
        sample = ((correction.SAMPLE, self.sample_id),) if self.sample_id else ()
        return ((correction.HEADER, correction.LIVE), *sample) if self.is_live else ()

    def is_replaceable(self) -> bool:
        """Return whether the model call may be retried without corrupting what readers receive.

        That holds if nothing was streamed yet, or if readers accept a replacement at the end.
        """
        return self.head is None or self.correctable

    def begin_sample(self) -> None:
        """Note that the bytes of another try follow. A live reader gets those only at the end."""
        if self.has_live_sample:
            self.is_live = False
            self._pieces.append(correction.REPLACED)

    @property
    def has_rest(self) -> bool:
        """Whether it has waited for its reader, who gets what follows in a second response."""
        return bool(self._rest_at)

    def take(self, taken_bytes: float) -> None:
        """Note how much the agent has taken. Only the first call has an effect."""
        if self.taken_bytes is None:
            self.taken_bytes = taken_bytes
            if self.on_taken is not None:
                self.on_taken()
            self._notify_readers()

    async def until_taken(self) -> float:
        """Tell the reader that the generation has ended, and return how much its agent takes."""
        if self.taken_bytes is None:
            self._pieces.append(correction.AWAITS_READER)
            self._rest_at = len(self._pieces)
            self._notify_readers()
        while self.taken_bytes is None:
            await self._wait_for_change()
        return self.taken_bytes

    def finish(self, reply: Reply, row_header: tuple[str, str]) -> None:
        """Send the part of `reply` that has not been streamed yet, and end the stream.

        If `reply` contradicts what was streamed, as after a retry, append it as a replacement, or
        break the stream if readers accept none. `row_header` names the call's token row, and has
        already been sent with the other headers.
        """
        if self.head is not None:
            sent = b"".join(it for it in self._pieces if it is not correction.AWAITS_READER)
            continues = reply.status == self.head.status and reply.body.startswith(sent)
            as_promised = continues and reply.headers == (*self.head.headers, row_header)
            if self.correctable and not as_promised:
                self._pieces.append(correction.encode(reply))
            elif continues:
                self._pieces.append(reply.body[len(sent) :])
            else:
                self.end(broken=True)
        self.end()

    def end(self, *, broken: bool = False) -> None:
        """End the stream. Only the first call has an effect."""
        if not self.ended:
            self.ended, self.broken = True, broken
            self._notify_readers()

    async def opened(self) -> None:
        """Wait until the head arrives, or the stream ends without one."""
        while self.head is None and not self.ended:
            await self._wait_for_change()

    async def read(self, *, is_rest: bool = False) -> AsyncIterator[bytes]:
        """Yield the buffered bytes and then new ones, until the stream or its first part ends."""
        position = self._rest_at if is_rest else 0
        while True:
            end = None if is_rest else self._rest_at or None
            if pieces := self._pieces[position:end]:
                position += len(pieces)
                yield b"".join(pieces)
            elif self.ended or end:
                return
            else:
                await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        self._grown = self._grown or asyncio.Event()
        await self._grown.wait()

    def _notify_readers(self) -> None:
        """Wake the readers that wait for more of the stream."""
        if self._grown is not None:
            self._grown.set()
            self._grown = None
