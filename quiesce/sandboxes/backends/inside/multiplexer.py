"""The first process of a gVisor sandbox, which talks to the host over stdin and stdout only.

gVisor cannot checkpoint a connection to the host, and does not restore what `runsc exec` started.
It does reconnect the standard streams. So this process starts every command, and holds the inner
end of every connection. The host's side is in channel.py.

A restored sandbox runs the scripts of the release that saved it. So the host must keep supporting
every released form of these frames, and of the tool's requests.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import socket
import struct

TYPE_CHECKING = False  # importing typing would slow down every start
if TYPE_CHECKING:
    from collections.abc import Callable
if TYPE_CHECKING or __package__:
    from quiesce.sandboxes.backends.inside import freezer
else:
    import freezer

HEADER = struct.Struct("!BQQ")  # a frame's kind, number and length
(
    CALL,  # a request to the tool, or the response with the same number
    LISTEN,  # accept connections on the port `number`; the response is an error message, if any
    OPEN,  # a connection was accepted on the port in the payload
    DATA,  # bytes of a connection; an empty payload ends them
    FREEZE,  # stop all processes, describe them and their connections, and wait for the next frame
    THAW,  # continue after FREEZE
    KILL,  # end all other processes
) = range(7)
MAX_CONNECTIONS = 256
PIECE_BYTES = 1 << 18
TCP_CLOSED, TCP_LISTENING = "07", "0A"  # states in /proc/net/tcp


class _Peer:
    """A connection to a client, or to the process that handles a request."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self.socket, self.buffer = connection, bytearray()
        self.is_reading, self.is_closing = True, False

    def read(self) -> bytes:
        """Return the available bytes, or none at the end."""
        with contextlib.suppress(OSError):
            return self.socket.recv(PIECE_BYTES)
        return b""


class Multiplexer:
    """Carries requests and TCP connections in frames.

    Args:
        handle: Responds to a request on a socket and exits. It is called in a forked process.
        child_exits: A pipe that becomes readable when a child exits.
    """

    def __init__(self, handle: Callable[[bytes, socket.socket], None], child_exits: int) -> None:
        self._handle, self._child_exits = handle, child_exits
        # Services in containers often log to /proc/1/fd/1, which must not be the channel.
        self._input, self._output = os.dup(0), os.dup(1)
        null = os.open(os.devnull, os.O_RDWR)
        for fd in (0, 1, 2):
            os.dup2(null, fd)
        self._listeners: dict[int, socket.socket] = {}
        self._calls: dict[int, _Peer] = {}
        self._clients: dict[int, _Peer] = {}
        self._accepted, self._freezer = 0, freezer.ThreadFreezer()

    def serve(self) -> None:
        """Run until the host closes stdin."""
        while True:
            peers = [*self._calls.values(), *self._clients.values()]
            sources = [peer.socket for peer in peers if peer.is_reading]
            if len(self._clients) < MAX_CONNECTIONS:
                sources += self._listeners.values()
            sinks = [p.socket for p in self._clients.values() if p.buffer or p.is_closing]
            fds = [self._input, self._child_exits, *(source.fileno() for source in sources)]
            readable, writable, _ = select.select(fds, sinks, [])
            if self._child_exits in readable:
                os.read(self._child_exits, PIECE_BYTES)
                self._freezer.reap()
            self._serve_calls(readable)
            self._serve_clients(readable, writable)
            if self._input in readable:
                while self._receive() == FREEZE:
                    report = {"processes": self._freezer.freeze(), "peers": _remote_peers()}
                    self._send(FREEZE, 0, json.dumps(report).encode())
            self._freezer.thaw()

    def _serve_calls(self, readable: list[int]) -> None:
        """Send each response in one frame, so that a checkpoint has all of it or none."""
        for number, call in list(self._calls.items()):
            if call.socket.fileno() not in readable:
                continue
            if piece := call.read():
                call.buffer += piece
            else:
                self._calls.pop(number).socket.close()
                self._send(CALL, number, bytes(call.buffer))

    def _serve_clients(self, readable: list[int], writable: list[socket.socket]) -> None:
        for number, client in list(self._clients.items()):
            if client.socket.fileno() in readable:
                piece = client.read()
                client.is_reading = bool(piece)
                self._send(DATA, number, piece)
            if client.socket in writable:
                try:
                    del client.buffer[: client.socket.send(client.buffer[:PIECE_BYTES])]
                except BlockingIOError:
                    continue
                except OSError:
                    client.buffer.clear()
                if client.is_closing and not client.buffer:
                    self._clients.pop(number).socket.close()
        for port, listener in self._listeners.items():
            if listener.fileno() in readable:
                with contextlib.suppress(OSError):
                    self._accepted += 1
                    self._clients[self._accepted] = _Peer(listener.accept()[0])
                    self._send(OPEN, self._accepted, b"%d" % port)

    def _receive(self) -> int:
        """Wait for a frame, act on it, and return its kind."""
        kind, number, length = HEADER.unpack(self._read(HEADER.size))
        payload = self._read(length)
        if kind == CALL:
            self._start_call(number, payload)
        elif kind == DATA and number in self._clients:
            self._clients[number].buffer += payload
            self._clients[number].is_closing = not payload
        elif kind == LISTEN:
            self._send(LISTEN, number, self._listen(number).encode())
        elif kind == KILL:
            with contextlib.suppress(ProcessLookupError):
                os.kill(-1, signal.SIGKILL)
            self._freezer.reap(0)
            for connection in self._sockets():
                connection.close()
            self._listeners, self._calls, self._clients = {}, {}, {}
        return int(kind)

    def _listen(self, port: int) -> str:
        try:
            if port not in self._listeners:
                self._listeners[port] = socket.create_server(("127.0.0.1", port))
                self._listeners[port].setblocking(False)
        except OSError as error:
            return str(error)
        return ""

    def _start_call(self, number: int, request: bytes) -> None:
        ours, theirs = socket.socketpair()
        self._calls[number] = _Peer(ours)
        with theirs, contextlib.suppress(OSError):  # a failed fork gives an empty response
            if os.fork() == 0:
                os.close(self._input)
                os.close(self._output)
                for connection in self._sockets():
                    connection.close()
                self._handle(request, theirs)

    def _sockets(self) -> list[socket.socket]:
        peers = [*self._calls.values(), *self._clients.values()]
        return [*self._listeners.values(), *(peer.socket for peer in peers)]

    def _read(self, length: int) -> bytes:
        data = bytearray()
        while len(data) < length:
            if not (piece := os.read(self._input, min(length - len(data), PIECE_BYTES))):
                os._exit(0)
            data += piece
        return bytes(data)

    def _send(self, kind: int, number: int, payload: bytes) -> None:
        rest = memoryview(HEADER.pack(kind, number, len(payload)) + payload)
        while rest:
            rest = rest[os.write(self._output, rest[:PIECE_BYTES]) :]


def _remote_peers() -> list[str]:
    """Return the address of the other end of each TCP connection that is not on loopback."""
    peers = []
    for table, family in (("tcp", socket.AF_INET), ("tcp6", socket.AF_INET6)):
        with open(f"/proc/net/{table}", encoding="ascii") as file:
            rows = [line.split()[2:4] for line in file][1:]
        for remote, state in rows:
            digits = remote.partition(":")[0]
            words = [int(digits[at : at + 8], 16) for at in range(0, len(digits), 8)]
            address = socket.inet_ntop(family, struct.pack(f"={len(words)}I", *words))
            is_local = address in ("::", "::1") or address.split(":")[-1].startswith(("0.", "127."))
            if state not in (TCP_CLOSED, TCP_LISTENING) and not is_local:
                peers.append(address)
    return peers
