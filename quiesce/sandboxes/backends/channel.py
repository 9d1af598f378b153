"""The host's side of inside/multiplexer.py: requests and connections that survive a checkpoint."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Collection
from urllib.parse import urlsplit

import msgspec
from attrs import define, field
from msgspec import Struct

from quiesce.sandboxes.backends import local
from quiesce.sandboxes.backends.failures import NoResponse
from quiesce.sandboxes.backends.inside import multiplexer as frames
from quiesce.sandboxes.backends.port import (
    IncompleteState,
    SandboxDied,
    SandboxError,
    StateRejected,
)
from quiesce.sandboxes.backends.processes import GRACE_S
from quiesce.sandboxes.backends.running import PROGRAM_ID

ProcessTable = list[tuple[int, int, str]]  # id, parent and name
BUFFER_BYTES = 1 << 28  # limit on what the connections of one sandbox make the host hold


class ChannelState(Struct):
    """What the host must know to continue with a restored sandbox.

    Attributes:
        calls: How many requests the tool has been sent.
        running: The numbers of the requests in flight that have an id.
        responses: The responses, by id, that their callers may not have seen.
        gateway_urls: The gateway's URLs at all starts, because processes remember them.
        requests: What each open connection to the gateway has sent.
    """

    calls: int = 0
    running: dict[str, int] = {}
    responses: dict[str, bytes] = {}
    gateway_urls: list[str] = []
    requests: dict[int, bytes] = {}
    processes: ProcessTable = []


class _FreezeReport(Struct):
    """The stopped processes, and the addresses outside loopback that they are connected to."""

    processes: ProcessTable
    peers: list[str] = []


@define
class _Tunnel:
    """A connection from the sandbox to `port`, or to the gateway if that is None.

    Attributes:
        unanswered: What it has sent to the gateway, or None if a restore cannot repeat that.
    """

    port: int | None
    unanswered: bytearray | None
    incoming: asyncio.StreamReader = field(factory=asyncio.StreamReader)
    held_bytes: int = 0


class Channel:
    """Talks to a sandbox's first process. It trusts nothing that it receives.

    Args:
        gateway_url: The gateway's URL, or "".
        ports: The other ports of the host's loopback that the sandbox may reach.
        dial: Connects to one of those ports, or to the gateway's.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        gateway_url: str,
        ports: Collection[int],
        dial: local.Dial = local.dial_loopback,
    ) -> None:
        self._reader, self._writer, self._gateway_url = reader, writer, gateway_url
        self._ports = ports
        self._dial = dial
        self._gateway_urls, self._calls = list[str](), 0
        self._writing = asyncio.Lock()  # held throughout a checkpoint
        self._expected: dict[tuple[int, int], asyncio.Future[bytes]] = {}
        self._by_id: dict[str, tuple[int, asyncio.Future[bytes]]] = {}
        self._tunnels: dict[int, _Tunnel] = {}
        self._relays: dict[int, asyncio.Task[None]] = {}
        self._receiving = asyncio.create_task(self._receive())

    async def start(self, saved: ChannelState, *, end_processes: bool) -> None:
        """Verify the sandbox's processes, and take over the work that was in flight."""
        alive = {pid for pid, _, _ in (await self._freeze()).processes}
        self._calls = saved.calls
        if end_processes:
            self._write(frames.KILL)
            saved = ChannelState()
        for pid, _, name in saved.processes:
            if pid not in alive:
                raise StateRejected(f"the process {name!r} ({pid}) did not survive the restore")
        self._gateway_urls = sorted({*saved.gateway_urls, self._gateway_url} - {""})
        for command_id, number in saved.running.items():
            self._by_id[command_id] = number, self._expect(frames.CALL, number)
        for command_id, response in saved.responses.items():
            self._by_id[command_id] = 0, asyncio.get_running_loop().create_future()
            self._by_id[command_id][1].set_result(response)
        for number, request in saved.requests.items():
            self._open(number, None)
            if request:
                self._feed(number, request)
        self._write(frames.THAW)
        for port in filter(None, {urlsplit(self._gateway_url).port, *self._ports}):
            self._write(frames.LISTEN, port)
            if error := await self._result(self._expect(frames.LISTEN, port)):
                raise SandboxError(f"the sandbox cannot listen on port {port}: {error[:200]!r}")

    async def aclose(self) -> None:
        """Close all connections, which makes the sandbox exit."""
        tasks = [self._receiving, *self._relays.values()]
        for task in tasks:
            task.cancel()
        self._writer.close()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def send(self, request: bytes, command_id: str = "") -> bytes:
        """Send a request to the tool, unless one with this id is in flight. Return the response."""
        async with self._writing:
            if (call := self._by_id.get(command_id)) is None:
                self._calls += 1
                call = self._calls, self._expect(frames.CALL, self._calls)
                self._write(frames.CALL, self._calls, request)
                if command_id:
                    self._by_id[command_id] = call
        response = await self._result(call[1])
        if command_id != PROGRAM_ID:  # a program that has ended must never start again
            self._by_id.pop(command_id, None)
        if not response:
            raise NoResponse(local.NO_RESPONSE)
        return response

    @contextlib.asynccontextmanager
    async def frozen(self) -> AsyncIterator[ChannelState]:
        """Keep the channel empty during the block, and yield the state that goes with a checkpoint.

        Raises:
            IncompleteState: A connection or a process would not come back.
        """
        calls = dict(self._by_id)
        if ending := [self._relays[n] for n, t in self._tunnels.items() if t.unanswered is None]:
            await asyncio.wait(ending, timeout=GRACE_S)
        async with self._writing:
            try:
                calls |= self._by_id
                report = await self._freeze()
                state = ChannelState(
                    self._calls, gateway_urls=self._gateway_urls, processes=report.processes
                )
                for command_id, (number, response) in calls.items():
                    if response.done():
                        state.responses[command_id] = response.result()
                    else:
                        state.running[command_id] = number
                for number, tunnel in self._tunnels.items():
                    if tunnel.unanswered is None:
                        to = f"the host's port {tunnel.port}" if tunnel.port else "the gateway"
                        report.peers.append(to)
                    else:
                        state.requests[number] = bytes(tunnel.unanswered)
                if report.peers:
                    raise IncompleteState(
                        f"a restore would break an open connection to {report.peers[0]:.50}"
                    )
                if foreign := [name for _, parent, name in state.processes if parent == 0]:
                    raise IncompleteState(
                        f"a restore would lose the process {foreign[0]!r}, which was started with "
                        "`runsc exec`"
                    )
                yield state
            finally:
                self._write(frames.THAW)

    async def _freeze(self) -> _FreezeReport:
        if earlier := self._expected.get((frames.FREEZE, 0)):  # its caller was cancelled
            await self._result(earlier)
        self._write(frames.FREEZE)
        report = await self._result(self._expect(frames.FREEZE, 0))
        try:
            return msgspec.json.decode(report, type=_FreezeReport)
        except ValueError:
            raise SandboxError("the sandbox sent a malformed process table") from None

    # -- frames --------------------------------------------------------------------------------

    def _write(self, kind: int, number: int = 0, payload: bytes = b"") -> None:
        if not self._writer.is_closing():
            self._writer.write(frames.HEADER.pack(kind, number, len(payload)) + payload)

    def _expect(self, kind: int, number: int) -> asyncio.Future[bytes]:
        self._expected[kind, number] = asyncio.get_running_loop().create_future()
        return self._expected[kind, number]

    async def _result(self, response: asyncio.Future[bytes]) -> bytes:
        await asyncio.wait([response, self._receiving], return_when=asyncio.FIRST_COMPLETED)
        if not response.done():
            raise SandboxDied("the sandbox has died")
        return response.result()

    async def _receive(self) -> bytes:
        """Dispatch frames until the sandbox dies or breaks the protocol."""
        with contextlib.suppress(EOFError, OSError, ValueError, AssertionError):
            while True:
                header = await self._reader.readexactly(frames.HEADER.size)
                kind, number, length = frames.HEADER.unpack(header)
                if length > local.RESPONSE_BYTES:
                    break
                payload = await self._reader.readexactly(length)
                if kind == frames.OPEN:
                    self._open(number, int(payload) if int(payload) in self._ports else None)
                elif kind == frames.DATA and number in self._tunnels:
                    self._feed(number, payload)
                elif (kind, number) in self._expected:
                    self._expected.pop((kind, number)).set_result(payload)
        return b""

    # -- connections ---------------------------------------------------------------------------

    def _open(self, number: int, port: int | None) -> None:
        if number in self._tunnels or len(self._tunnels) > 2 * frames.MAX_CONNECTIONS:
            raise ValueError("too many connections")
        self._tunnels[number] = _Tunnel(port, None if port else bytearray())
        self._relays[number] = asyncio.create_task(self._relay(number, self._tunnels[number]))

    def _feed(self, number: int, data: bytes) -> None:
        tunnel = self._tunnels[number]
        tunnel.held_bytes += len(data)
        if sum(other.held_bytes for other in self._tunnels.values()) > BUFFER_BYTES:
            raise ValueError("the sandbox sends data faster than its connections deliver it")
        if not data:
            tunnel.unanswered = None
            tunnel.incoming.feed_eof()
            return
        tunnel.incoming.feed_data(data)
        if tunnel.unanswered is not None:
            tunnel.unanswered += data

    async def _relay(self, number: int, tunnel: _Tunnel) -> None:
        """Connect a tunnel to its server on the host, until that server closes the connection."""
        with contextlib.suppress(OSError, EOFError, asyncio.LimitOverrunError):
            head = b"" if tunnel.port else await tunnel.incoming.readuntil(b"\r\n\r\n")
            if port := tunnel.port or urlsplit(self._gateway_url).port:
                reader, writer = await asyncio.open_connection(sock=await self._dial(port))
                writer.write(head and self._redirected(head))
                uploading = asyncio.create_task(_upload(tunnel, writer))
                try:
                    while piece := await reader.read(frames.PIECE_BYTES):
                        async with self._writing:
                            tunnel.unanswered = None
                            self._write(frames.DATA, number, piece)
                            await self._writer.drain()
                finally:
                    uploading.cancel()
                    writer.close()
        async with self._writing:
            self._write(frames.DATA, number)
            del self._tunnels[number], self._relays[number]

    def _redirected(self, head: bytes) -> bytes:
        """Address an HTTP request to this start's gateway, as the last one on its connection."""
        gateway, (method, _, rest) = urlsplit(self._gateway_url), head.partition(b" ")
        paths = (urlsplit(url).path.encode() for url in self._gateway_urls)
        if known := [path for path in paths if rest.startswith(path)]:
            rest = gateway.path.encode() + rest.removeprefix(max(known, key=len))
        rest = re.sub(rb"(?i)\r\n(connection|host):[^\r]*", b"", rest).removesuffix(b"\r\n")
        host = gateway.netloc.encode()
        return b"%s %shost: %s\r\nconnection: close\r\n\r\n" % (method, rest, host)


async def _upload(tunnel: _Tunnel, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while piece := await tunnel.incoming.read(frames.PIECE_BYTES):
            writer.write(piece)
            await writer.drain()
            if tunnel.unanswered is None:
                tunnel.held_bytes -= len(piece)
        writer.write_eof()
