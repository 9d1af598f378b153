"""Serves the host's requests inside a sandbox.

A request or a response is a line of JSON followed by bytes. The script has three modes:

    tool.py                    handle one request from stdin
    tool.py SOCKET PORT...     handle each connection that the host passes over a socket
    tool.py stdio              handle requests that multiplexer.py receives

In the last two it is the sandbox's first process. It exits when the host dies, and the kernel then
kills all other processes.
"""

from __future__ import annotations

import array
import contextlib
import json
import os
import signal
import socket
import sys

TYPE_CHECKING = False  # importing typing would slow down every start
if TYPE_CHECKING:
    from typing import Any, NoReturn

    from quiesce.sandboxes.backends.inside import (
        commands,
        files,
        image,
        install,
        layout,
        multiplexer,
        processes,
        scanner,
    )

    Message = dict[str, Any]
else:
    sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
    import commands
    import files
    import image
    import install
    import layout
    import multiplexer
    import processes
    import scanner

PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL = 47, 4


def ping(_request: Message, _: bytes) -> tuple[Message, bytes]:
    """Show that the sandbox is alive."""
    return {}, b""


def prepare(request: Message, _: bytes) -> tuple[Message, bytes]:
    """Set up a new container, and return its workspace, home folder and writable mounts."""
    uid, gids, home = commands.account(request["user"] or "0")
    home = request["home"] or home
    if not os.path.isdir(request["workspace"]):
        os.makedirs(request["workspace"])
        os.chown(request["workspace"], uid, gids[0])
    for folder in ("/tmp", request["tmpdir"]):
        if folder and not os.path.isdir(folder):
            os.mkdir(folder)
            os.chmod(folder, 0o1777)
    for folder in request["public_folders"]:
        os.makedirs(folder, exist_ok=True)
        os.chmod(folder, 0o777)
    install.replace_shells(request["folder"], request["stand_ins"])
    mounts = install.mounts([])
    return {
        "workspace": os.path.realpath(request["workspace"]),
        "home": os.path.realpath(home) if home != "/" and os.path.isdir(home) else "/tmp",
        "mounts": mounts["own"] + mounts["other"],
        "tmpdir": request["tmpdir"],
    }, b""


# The first process runs these itself. That is faster, lets it remember the last scan, and keeps
# saves and restores from changing the process ids that later commands get.
UNFORKED = (
    ping,
    image.begin,
    image.retime,
    scanner.ChangeScanner().scan,
    files.read,
    files.write,
    processes.processes,
)
FORKED = (commands.run, commands.execute, commands.read_file, commands.write_file)
OPERATIONS = {work.__name__: work for work in (*UNFORKED, *FORKED, prepare, layout.lay_out)}


def answer(request: Message, data: bytes) -> bytes:
    """Run a request's operation, and return the response."""
    try:
        if len(data) != request["data_bytes"]:
            raise ValueError("the request is incomplete")
        response, data = OPERATIONS[request["operation"]](request, data)
    except OSError as error:
        where = f"{os.fsdecode(error.filename)[:300]!r}: " if error.filename else ""
        response, data = {"error": f"{where}{error.strerror}"}, b""
    except Exception as error:  # noqa: BLE001  a failed request must not end the sandbox
        response, data = {"error": str(error) or repr(error)}, b""
    return json.dumps(response).encode() + b"\n" + data


def parse(message: bytes) -> tuple[Message, bytes]:
    """Split a request into its JSON and its bytes."""
    line, _, data = message.partition(b"\n")
    return json.loads(line), data


def answer_and_exit(message: bytes, connection: socket.socket) -> NoReturn:
    """Handle a request in a forked process."""
    try:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        with contextlib.suppress(OSError), connection:
            connection.sendall(answer(*parse(message)))
        commands.discard_output()
    finally:
        os._exit(0)


def serve(host: socket.socket, ports: list[int]) -> None:
    """Pass the host a listener for each port, then serve requests until the host disconnects.

    The listeners are the only way out of the sandbox's network, and only the host accepts on them.
    """
    # This process may read every file of the sandbox; the programs that it starts may not.
    commands.prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL)
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", at))) for at in ports]
        passed = array.array("i", [listener.fileno() for listener in listeners])
        host.sendmsg([b"."], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, passed)])
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps orphans
    while received := socket.recv_fds(host, 1, 1)[1]:
        # The host may cancel a request at any point, and a fork fails at the process limit.
        with socket.socket(fileno=received[0]) as peer, contextlib.suppress(OSError, ValueError):
            peer.setblocking(True)
            with peer.makefile("rb") as source:
                message = source.read()
            request, data = parse(message)
            if OPERATIONS[request["operation"]] in UNFORKED:
                peer.sendall(answer(request, data))
            elif os.fork() == 0:
                host.close()
                answer_and_exit(message, peer)


def main(channel: str = "", *ports: str) -> None:
    """Run in the mode that the arguments select. A socket is a descriptor or a path."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # PID 1 gets no signal that it does not handle
    with open("/proc/self/environ", "rb") as file:
        if b"LC_CTYPE=" not in file.read() and channel:
            os.environ.pop("LC_CTYPE", None)  # Python has added it, and commands would inherit it
    if channel == "stdio":
        multiplexer.Multiplexer(answer_and_exit, commands.child_exit_pipe()).serve()
    elif channel.isdigit():
        serve(socket.socket(fileno=int(channel)), list(map(int, ports)))
    elif channel:
        host = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        host.connect(channel)
        serve(host, list(map(int, ports)))
    else:
        sys.stdout.buffer.write(answer(*parse(sys.stdin.buffer.read())))
        sys.stdout.buffer.flush()
        if commands.open_pipes and os.fork() == 0:
            os.closerange(0, 3)
            commands.discard_output()
            os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
