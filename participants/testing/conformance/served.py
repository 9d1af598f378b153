"""Drives a Gym server under test through HTTP and its snapshot root."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import httpx
from attrs import define, evolve, field, fields_dict

from quiesce.fsm.ports import strict
from quiesce.fsm.ports.store import Fence, FileEntry
from quiesce.fsm.tables import hold
from quiesce.fsm.tables.hold import HOLD
from quiesce.participants.gym.protocol import wire

TIMEOUT_S = 30.0
ROOT = "conformance"


def _ways() -> dict[str, tuple[str, ...]]:
    """Return the messages, all under one fence, that bring a server into each phase of its hold."""
    causes = {message.event: name for name, message in hold.MESSAGES.items()}
    ways: dict[str, tuple[str, ...]] = {hold.OPEN: ()}
    for row in HOLD.rows():
        if row.event in causes and row.target not in ways:
            ways[row.target] = (*ways[row.source], causes[row.event])
    return ways


WAYS = _ways()


@define
class Served:
    """A Gym server under test.

    Attributes:
        http: A client with the server's URL and token.
        root: The server's snapshot root.
    """

    http: httpx.Client
    root: Path
    fence: Fence = field(factory=lambda: Fence(ROOT, 1, 1))
    lease_s: float = 60.0
    files: tuple[FileEntry, ...] = ()
    snapshot: str = ""
    said: dict[str, httpx.Response] = field(factory=dict)  # the last response by operation

    def phase(self) -> str:
        """Fetch the current phase of the server's pause state machine, such as open or held."""
        return self.capabilities().phase

    def capabilities(self) -> wire.Capabilities:
        """Fetch and parse the server's description of itself."""
        answer = self.http.get(wire.CAPABILITIES)
        return strict.read(wire.Capabilities, answer.json(), "the answer to GET capabilities")

    def newer(self) -> None:
        """Advance the fence, so that the next operations belong to a newer attempt."""
        self.fence = evolve(self.fence, sequence=self.fence.sequence + 1)

    def body(self, operation: str, **changes: Any) -> dict[str, Any]:
        """Return a valid message for the current fence, with `changes` applied."""
        kind = wire.OPERATIONS[operation]
        own = {
            "lease_s": self.lease_s,
            "folder": self.folder,
            "snapshot": self.snapshot,
            "files": self.files,
            "rollouts": (),
        }
        needed: dict[str, Any] = {name: own[name] for name in fields_dict(kind) if name in own}
        message = kind(fence=self.fence, label="conformance", timeout_s=5.0, **needed)
        written: dict[str, Any] = strict.write(message)
        return written | changes

    @property
    def folder(self) -> str:
        """The name of the current attempt's unpublished folder."""
        return f"tmp_{self.fence.incarnation:06}-{self.fence.sequence:06}_abcdef01"

    def ask(self, operation: str, **changes: Any) -> httpx.Response:
        """Send `status` or one of `hold.MESSAGES`, and return the response."""
        if operation == "activate":
            operation, changes = "resume", {"activate": True, **changes}
        if operation == "commit":
            (self.root / self.folder).mkdir(exist_ok=True)
        url = f"{wire.CHECKPOINT}/{operation}"
        answer = self.http.post(url, json=self.body(operation, **changes))
        self.said[operation] = answer
        return answer

    def report(self, operation: str, **changes: Any) -> wire.Report:
        """Send an operation that must succeed, and return its report."""
        answer = self.ask(operation, **changes)
        assert answer.status_code == httpx.codes.OK, f"{operation}: {answer.text}"
        return strict.read(wire.Report, answer.json(), f"the answer to {operation}")

    def reach(self, phase: str) -> None:
        """Bring the server into this phase under a new fence."""
        self.newer()
        for operation in WAYS[phase]:
            self.report(operation)

    def save(self) -> None:
        """Publish a snapshot of this server alone, and release the server."""
        self.reach(hold.HELD)
        self.files = self.report("commit").files
        self.snapshot = f"snapshot_{self.fence.incarnation:06}-{self.fence.sequence:06}"
        (self.root / self.folder).rename(self.root / self.snapshot)
        self.report("resume")


def refusal(answer: httpx.Response) -> tuple[int, str]:
    """Return the response's status and error code, or (200, "") if it succeeded."""
    if answer.status_code == httpx.codes.OK:
        return 200, ""
    try:
        return answer.status_code, answer.json()["error"]["code"]
    except (ValueError, LookupError, TypeError):
        return answer.status_code, f"(no error body: {answer.text[:200]!r})"
