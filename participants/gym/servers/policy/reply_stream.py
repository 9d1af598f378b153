"""A reply that is still being streamed: one writer, any number of readers, each from the start."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.servers.http import correction


class ReplyStream:
    """head: status and headers, None until the first piece is here. over: nothing follows; broken:
    and the reply is not whole. correctable: its readers take a correction (W15)."""

    def __init__(self, *, correctable: bool = False) -> None:
        self.head: Reply | None = None
        self.correctable = correctable
        self.over = self.broken = False
        self._pieces: list[bytes] = []
        self._grown: asyncio.Event | None = None  # Made on demand: every call has a stream.

    def add(self, head: Reply, piece: bytes) -> None:
        """Pieces of a later answer go out too: they keep a reader's time-out away."""
        if piece:
            self.head = self.head or head
            self._pieces.append(piece)
            self._turn()

    def may_start_over(self) -> bool:
        """Can its readers still be given another answer?"""
        return self.head is None or self.correctable

    def finish(self, reply: Reply, named: tuple[str, str]) -> None:
        """This is the answer. named: a header that readers got with the head."""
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
        """Once; what comes later is ignored."""
        if not self.over:
            self.over, self.broken = True, broken
            self._turn()

    async def opened(self) -> None:
        """Until its head is here, or it is over without one."""
        while self.head is None and not self.over:
            await self._next()

    async def read(self) -> AsyncIterator[bytes]:
        """All of it as it comes, and what is there already at once; ends at the end, broken or
        not."""
        position = 0
        while True:
            if news := self._pieces[position:]:
                position += len(news)
                yield b"".join(news)
            elif self.over:
                return
            else:
                await self._next()

    async def _next(self) -> None:
        self._grown = self._grown or asyncio.Event()
        await self._grown.wait()

    def _turn(self) -> None:
        if self._grown is not None:
            self._grown.set()
            self._grown = None
