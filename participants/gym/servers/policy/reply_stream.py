"""Buffers a streamed reply for one writer and many readers, each of which reads from the start."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from quiesce.participants.gym.servers.http import correction
from quiesce.participants.rollouts.reply import Reply


class ReplyStream:
    """A reply that may still be streaming.

    Attributes:
        head: The status and headers, or None until the first piece arrives.
        correctable: Whether its readers accept a correction, which replaces the reply (W15).
        over: Whether the stream has ended.
        broken: Whether it ended before the reply was complete.
    """

    def __init__(self, *, correctable: bool = False) -> None:
        self.head: Reply | None = None
        self.correctable = correctable
        self.over = self.broken = False
        self._pieces: list[bytes] = []
        self._grown: asyncio.Event | None = None  # Created lazily, since every call has a stream.

    def add(self, head: Reply, piece: bytes) -> None:
        """Append a piece. A retry's pieces are sent too, which keeps readers from timing out."""
        if piece:
            self.head = self.head or head
            self._pieces.append(piece)
            self._turn()

    def may_start_over(self) -> bool:
        """Return whether readers can still be given a different reply."""
        return self.head is None or self.correctable

    def finish(self, reply: Reply, named: tuple[str, str]) -> None:
        """End the stream with the rest of the final reply, or with a correction if it differs.

        If it differs and readers accept no correction, the stream breaks. `named` is an additional
        header that readers received with the head.
        """
        if self.head is not None:
            sent = b"".join(self._pieces)
            goes_on = reply.status == self.head.status and reply.body.startswith(sent)
            as_promised = goes_on and reply.headers == (*self.head.headers, named)
            if self.correctable and not as_promised:
                self._pieces.append(correction.to(reply))
            elif goes_on:
                self._pieces.append(reply.body[len(sent) :])
            else:
                self.end(broken=True)
        self.end()

    def end(self, *, broken: bool = False) -> None:
        """End the stream. Only the first call has an effect."""
        if not self.over:
            self.over, self.broken = True, broken
            self._turn()

    async def opened(self) -> None:
        """Wait until the head arrives, or the stream ends without one."""
        while self.head is None and not self.over:
            await self._wait_for_change()

    async def read(self) -> AsyncIterator[bytes]:
        """Yield the buffered bytes and then new ones, until the stream ends or breaks."""
        position = 0
        while True:
            if news := self._pieces[position:]:
                position += len(news)
                yield b"".join(news)
            elif self.over:
                return
            else:
                await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        self._grown = self._grown or asyncio.Event()
        await self._grown.wait()

    def _turn(self) -> None:
        """Wake the readers that wait for more of the stream."""
        if self._grown is not None:
            self._grown.set()
            self._grown = None
