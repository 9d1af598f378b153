"""Describes a sandbox's processes from /proc. The host decides what they mean for a restore."""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat

TYPE_CHECKING = False  # importing typing would slow down every start
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

    Message = dict[str, Any]

MARK = b"QUIESCE_COMMAND"  # as in shell.py
SHELL_VARIABLES = (b"_", b"SHLVL", b"OLDPWD", MARK)  # variables that say nothing about the setup
ESTABLISHED, LISTENING = "01", "0A"  # in /proc/net/tcp
# Roles of sockets: connected to the gateway, or any other. A listener's role is its address.
GATEWAY, OTHER = "door", "other"
LISTINGS = 10
WAKERS = ("anon_inode:[eventfd]", "anon_inode:[timerfd]")


def processes(request: Message, _: bytes) -> tuple[Message, bytes]:
    """Describe every process in the sandbox.

    In the request, `runner` names the agent's launcher process, and `env` has the variables that
    the launcher added. `door` is the URL at which the agent calls the model. That URL is masked in
    the response, because it differs at each start. Without `runner`, details are left out.
    """
    found = _describe_all()
    alive = [proc for proc in found.values() if proc["state"] not in "ZX" or proc["threads"] > 1]
    if "runner" not in request:
        return {"processes": alive, "accepted": None, "ipc": _ipc()}, b""
    runner = next(
        (pid for pid, process in found.items() if process["name"] == request["runner"]), ""
    )
    inherited = {(os.fsencode(name), os.fsencode(value)) for name, value in request["env"].items()}
    inherited.update(os.environb.items())  # Python may add a locale to what /proc shows
    with contextlib.suppress(OSError):  # the runner has just ended
        inherited.update(_environment(runner).items() if runner else ())
    sockets, gateway = _sockets(request["door_port"]), request["door"].encode()
    for pid, process in found.items():
        if gateway:
            process["command"] = process["command"].replace(request["door"], "{url}")
        with contextlib.suppress(OSError), _as_owner(pid):  # it may be non-dumpable
            env = _environment(pid)
            process["marked"] = MARK in env and (MARK, env[MARK]) not in inherited
            process["env"] = {
                _text(name): hashlib.sha256(value.replace(gateway, b"")).hexdigest()[:16]
                for name, value in env.items()
                if (name, value) not in inherited and name not in SHELL_VARIABLES
            }
            process.update(
                _descriptors(pid, sockets), cwd=_text(os.readlink(f"/proc/{pid}/cwd".encode()))
            )
            process["io"] = _io(pid)
    return {"processes": alive, "accepted": _accepted(), "ipc": _ipc()}, b""


@contextlib.contextmanager
def _as_owner(pid: str) -> Iterator[None]:
    """Act as the process's user, because a container's root may not inspect other users."""
    with contextlib.ExitStack() as stack:
        if os.geteuid() == 0 and (owner := os.stat(f"/proc/{pid}")).st_uid:
            stack.callback(os.setegid, os.getegid())
            os.setegid(owner.st_gid)
            stack.callback(os.seteuid, 0)
            os.seteuid(owner.st_uid)
        yield


def _describe_all() -> dict[str, Message]:
    """Describe all processes, listing again whenever one ends, because it may have left a child."""
    found: dict[str, Message] = {}
    for _ in range(LISTINGS):
        ended = False
        for pid in sorted(set(filter(str.isdigit, os.listdir("/proc"))) - found.keys(), key=int):
            try:
                found[pid] = _describe(pid)
            except (OSError, IndexError):
                ended = True
            else:
                ended = ended or found[pid]["state"] in "ZX"
        if not ended:
            break
    return found


def _text(raw: bytes) -> str:
    """Decode bytes as Latin-1, which accepts any bytes."""
    return raw.decode("latin-1")


def _read(path: str) -> bytes:
    """Return the file's bytes."""
    with open(path, "rb", buffering=0) as file:
        return file.read()


def _rows(path: str) -> list[list[str]]:
    """Return the fields of each line of a /proc table after its heading. [] if it is unreadable."""
    try:
        return [_text(line).split() for line in _read(path).splitlines()[1:]]
    except OSError:
        return []


def _per_thread(pid: str, name: str) -> dict[str, list[bytes]]:
    """Return the lines of /proc/<pid>/task/<thread>/<name>, by thread id."""
    found = {}
    for thread in os.listdir(f"/proc/{pid}/task"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            found[thread] = _read(f"/proc/{pid}/task/{thread}/{name}").splitlines()
    return found


def _describe(pid: str) -> Message:
    """Return a process's parent, start time, command, state and thread counters from /proc."""
    name, _, rest = _read(f"/proc/{pid}/stat").partition(b"(")[2].rpartition(b") ")
    fields = rest.split()
    lines = [line for status in _per_thread(pid, "status").values() for line in status]
    states = {_text(line.split()[1]) for line in lines if line.startswith(b"State:")}
    command = _read(f"/proc/{pid}/cmdline").rstrip(b"\0").replace(b"\0", b" ")
    return {
        "pid": int(pid),
        "parent": int(fields[1]),
        "started": int(fields[19]),
        "name": _text(name),
        "command": command[:4000].decode(errors="replace"),
        "state": "R" if states & {"R", "D"} else _text(fields[0]),
        "threads": int(fields[17]),
        "switches": sum(int(line.split()[1]) for line in lines if b"ctxt_switches:" in line),
    }


def _environment(pid: str) -> dict[bytes, bytes]:
    """Return the environment variables with which the process was started."""
    pairs = (pair.partition(b"=") for pair in _read(f"/proc/{pid}/environ").split(b"\0"))
    return {name: value for name, equals, value in pairs if equals}


def _io(pid: str) -> dict[str, list[int]] | None:
    """Return I/O counters by thread, because a process's totals include its reaped children."""
    threads = _per_thread(pid, "io")
    counts = {tid: [int(line.split()[1]) for line in lines[:4]] for tid, lines in threads.items()}
    return counts or None


def _descriptors(pid: str, sockets: dict[str, str]) -> Message:
    """Describe a process's open files, sockets, standard streams and wake-up descriptors."""
    targets, files = {}, []
    for fd in os.listdir(f"/proc/{pid}/fd"):
        link = f"/proc/{pid}/fd/{fd}"
        with contextlib.suppress(FileNotFoundError):  # just closed
            targets[fd] = target = _text(os.readlink(link.encode()))
            if target.startswith("/") and stat.S_ISREG((status := os.stat(link)).st_mode):
                flags = int(_read(f"/proc/{pid}/fdinfo/{fd}").split(b"flags:")[1].split()[0], 8)
                stamp = status.st_ino, status.st_size, status.st_mtime_ns
                files.append({"path": target, "fd": int(fd), "flags": flags, "stamp": str(stamp)})
    return {
        "files": files,
        "sockets": sorted({sockets[target] for target in targets.values() if target in sockets}),
        "streams": [targets.get(fd, "") for fd in "012"],
        "wakes_itself": any(target in WAKERS for target in targets.values()),
    }


def _sockets(gateway_port: int) -> dict[str, str]:
    """Return what each socket is used for, such as "tcp 8000", by its name `socket:[inode]`.

    Unnamed Unix socket pairs are left out.
    """
    roles = {}
    for row in (*_rows("/proc/net/tcp"), *_tcp6_rows()):
        port, remote_port = (int(address.rpartition(":")[2], 16) for address in row[1:3])
        to_gateway = row[3] == ESTABLISHED and remote_port == gateway_port
        roles[row[9]] = f"tcp {port}" if row[3] == LISTENING else GATEWAY if to_gateway else OTHER
    for row in (*_rows("/proc/net/udp"), *_rows("/proc/net/udp6")):
        roles[row[9]] = OTHER
    for row in _rows("/proc/net/unix"):
        if len(row) > 7:
            roles[row[6]] = f"unix {row[7]}"
    return {f"socket:[{inode}]": role for inode, role in roles.items()}


def _tcp6_rows() -> list[list[str]]:
    """Return the IPv6 TCP sockets. Listing even none takes the kernel milliseconds."""
    with contextlib.suppress(OSError):
        # gVisor reports zero for every count, including the total.
        has_counts = not _read("/proc/net/sockstat").startswith(b"sockets: used 0\n")
        if has_counts and _read("/proc/net/sockstat6").startswith(b"TCP6: inuse 0\n"):
            return []
    return _rows("/proc/net/tcp6")


def _accepted() -> int | None:
    """Return how many TCP connections the listeners of this network have ever received."""
    tcp = [row for row in _rows("/proc/net/snmp") if row[:1] == ["Tcp:"]]
    return int(dict(zip(*tcp))["PassiveOpens"]) if len(tcp) == 2 else None  # noqa: B905  3.8


def _ipc() -> list[str]:
    """Return the kind and id of each System V shared memory segment, queue and semaphore."""
    kinds = ("shm", "msg", "sem")
    return sorted(f"{kind} {row[1]}" for kind in kinds for row in _rows(f"/proc/sysvipc/{kind}"))
