"""The warning for a call that bypasses the journal."""

from __future__ import annotations

from quiesce.participants.replay.run_state import RunState

_DEFAULT_PORTS = {"http": 80, "ws": 80, "https": 443, "wss": 443}
USE_A_KNOWN_ADDRESS = (
    "Use the address that the job was given as its model or as a tool, or make the call a "
    "`quiesce.gym.step`."
)


def host_and_port(host: str, port: int | None) -> str:
    host = f"[{host}]" if ":" in host else host
    return host if port is None else f"{host}:{port}"


def report_unknown_address(run: RunState, scheme: str, host: str, port: int | None) -> None:
    """Mark the run as unsaveable because it called an address that is not a configured server.

    The warning names only the host and port, because the rest of a URL may hold a key or a prompt.
    """
    address = host_and_port(host, port or _DEFAULT_PORTS.get(scheme))
    run.cannot_repeat(f"calls {address}, which is not a server of this job", USE_A_KNOWN_ADDRESS)
