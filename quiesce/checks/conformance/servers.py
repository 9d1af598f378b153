"""Tests the control routes of a Gym server in any language (specs/wire.md, specs/hold.md).

The suite uses only the server's URL, token and snapshot root.
"""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
from attrs import define, evolve, field, fields_dict

from quiesce.checks.conformance.rules import ConformanceRule
from quiesce.fsm.ports.store import Fence, FileEntry
from quiesce.fsm.tables import hold
from quiesce.fsm.tables.hold import HOLD
from quiesce.participants.gym.protocol import placement, recovery, wire
from quiesce.storage.format.names import is_append_only
from quiesce.util import strict

TIMEOUT_S = 30.0
ROOT = "conformance"
METHODS = ("GET", "POST", "PUT", "PATCH", "DELETE")
# Pairs of (old, new) text, each of which makes a valid `prepare` body invalid.
BAD_BODIES = (
    ("{", ""),
    ("60.0", "NaN"),
    ("60.0", "1e999"),
    ("60.0", '"60"'),
    ("60.0", "-1"),
    ('"label"', '"unknown"'),
    ('"label"', '"extra": 1, "label"'),
    ('"sequence": 2', '"sequence": true'),
    ('"schema_version": 1', '"schema_version": 2'),
    ('"calls"', '"some"'),
    ('"conformance", "timeout', "[" * 100_000 + '"timeout'),
)
BAD_IDS = ("", "..", "../x", "/etc", "tmp_000001-000002_abcdef01/x", "x\n")
JSON = {"content-type": "application/json"}
OK = (200, "")
SHORT_LEASE_S, PATIENCE_S = 0.3, 20.0
TOKEN = ConformanceRule(
    "W26", "a route answers without the token", "check it first, on every path and method"
)
ROUTE = ConformanceRule(
    "W26",
    "an unknown route or method did not return 404",
    "handle every request below /ng-control/v1 in the control server",
)
INPUT = ConformanceRule(
    "W1",
    "bad input is not refused with the right status, or changed something",
    "validate the complete message against openapi.json before acting on it",
)
INSTANCE = ConformanceRule(
    "A13",
    "a report names another process than the capabilities",
    "generate `instance` once, when the process starts, and report it in both",
)
MOVES = ConformanceRule(
    "H2", "a message did not do what the table of hold.md says", "see the row of the phase"
)
REPEATS = ConformanceRule(
    "H2",
    "a repeated request got a different response, or a repeat with other arguments was accepted",
    "keep each operation's arguments and answer as long as its fence holds",
)
FENCES = ConformanceRule(
    "H1",
    "a message of an older fence, or of one whose hold has ended, was obeyed",
    "remember the newest fence and how its hold ended; a newer one ends the older hold first",
)
LEASES = ConformanceRule(
    "H3", "a hold did not end with its lease", "end the hold when lease_s passes without a renewal"
)
PARTS = ConformanceRule(
    "H4",
    "the answer to commit does not describe the files of the part",
    "write <root>/<folder>/gym/<kind>/<name>/, fsync, and answer with each path, size and SHA-256",
)
STAGED = ConformanceRule(
    "R1",
    "an operation other than `resume` activated a restore, or a damaged part was staged",
    "check every digest while you read, stage all of it, and activate in resume only",
)
REBUILDS = ConformanceRule(
    "W23",
    "a request to rebuild a session was applied as a call",
    "check x-quiesce-expect-revision before you apply a call",
)
PATHS = ConformanceRule(
    "W2", "a folder or snapshot id was treated as a path", "match ids in full (specs/folder.md)"
)


# -- driving the server ----------------------------------------------------------------------------


def _paths_to_phase() -> dict[str, tuple[str, ...]]:
    """Return, for each phase of a server's pause, the control messages that lead to it."""
    causes = {message.event: name for name, message in hold.MESSAGES.items()}
    paths: dict[str, tuple[str, ...]] = {hold.OPEN: ()}
    for row in HOLD.rows():
        if row.event in causes and row.target not in paths:
            paths[row.target] = (*paths[row.source], causes[row.event])
    return paths


PATHS_TO_PHASE = _paths_to_phase()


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
    _calls: list[httpx.Request] = field(factory=list, init=False)  # to sessions, by `work`

    def phase(self) -> str:
        """Fetch the current phase of the server's pause state machine, such as open or held."""
        return self.capabilities().phase

    def capabilities(self) -> wire.Capabilities:
        """Fetch and parse the server's description of itself."""
        response = self.http.get(wire.CAPABILITIES)
        return strict.read(wire.Capabilities, response.json(), "the answer to GET capabilities")

    def newer(self) -> None:
        """Increase the sequence number, so that the next messages belong to a newer save."""
        self.fence = evolve(self.fence, sequence=self.fence.sequence + 1)

    def body(self, operation: str, **changes: Any) -> dict[str, Any]:
        """Return a valid JSON body for a control request, with the fields in `changes` replaced."""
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
        """The name of the temporary folder into which the current save writes its snapshot."""
        return f"tmp_{self.fence.incarnation:06}-{self.fence.sequence:06}_abcdef01"

    def ask(self, operation: str, **changes: Any) -> httpx.Response:
        """POST a control request, such as `prepare` or `status`, and return the response.

        `changes` replaces fields of its otherwise valid body.
        """
        if operation == "activate":
            operation, changes = "resume", {"activate": True, **changes}
        if operation == "commit":
            (self.root / self.folder).mkdir(exist_ok=True)
        url = f"{wire.CHECKPOINT}/{operation}"
        response = self.http.post(url, json=self.body(operation, **changes))
        self.said[operation] = response
        return response

    def report(self, operation: str, **changes: Any) -> wire.Report:
        """Send an operation that must succeed, and return its report."""
        response = self.ask(operation, **changes)
        assert response.status_code == httpx.codes.OK, f"{operation}: {response.text}"
        sent = strict.read(wire.WireReport, response.json(), f"the answer to {operation}")
        return wire.Report.from_wire(sent)

    def reach(self, phase: str) -> None:
        """Begin a new save or restore, and send the messages that put the server in this phase."""
        self.newer()
        for operation in PATHS_TO_PHASE[phase]:
            self.report(operation)

    def save(self) -> None:
        """Publish a snapshot of this server alone, and release the server."""
        self.reach(hold.HELD)
        self.files = self.report("commit").files
        self.snapshot = f"snapshot_{self.fence.incarnation:06}-{self.fence.sequence:06}"
        (self.root / self.folder).rename(self.root / self.snapshot)
        self.report("resume")


def refusal(response: httpx.Response) -> tuple[int, str]:
    """Return the response's status and error code, or (200, "") if it succeeded."""
    if response.status_code == httpx.codes.OK:
        return 200, ""
    try:
        return response.status_code, response.json()["error"]["code"]
    except (ValueError, LookupError, TypeError):
        return response.status_code, f"(no error body: {response.text[:200]!r})"


# -- the tests -------------------------------------------------------------------------------------


# `precopy` is optional for a server in another language. Without it, the pause is longer.
OPERATIONS = [name for name in wire.OPERATIONS if name != "precopy"]
ROUTES = (wire.CAPABILITIES, wire.RETIRE, *(f"{wire.CHECKPOINT}/{name}" for name in OPERATIONS))


class ServerConformance:
    """A pytest suite that checks a Gym server in any language against the wire protocol.

    Subclass it in a test file, set `kind` and `name`, and implement `serve`.

    Attributes:
        kind: The kind that the server reports in its capabilities.
        name: The name that the server reports in its capabilities.
        every_message: Test every control message in every state, not only those that the first
            release required.
        token: The bearer token that the server must be started with.
    """

    kind: wire.Kind
    name: str
    every_message = False
    token = "the-token-of-the-conformance-suite"

    def serve(self, root: Path) -> AbstractContextManager[str]:
        """Return a context manager that runs a new server with this root, and yields its URL."""
        raise NotImplementedError(
            "start your server, and yield its URL, in your subclass's serve()"
        )

    def work(self, http: httpx.Client) -> None:
        """Give the server some state to save, if it keeps any.

        Args:
            http: A client with the server's URL and token.
        """

    def _messages(self, *in_first_release: str) -> dict[str, hold.MessageRule]:
        """Return the rules of the control messages to test, by name.

        Only those named in `in_first_release` are tested, unless the suite sets `every_message`.
        """
        names = hold.MESSAGES if self.every_message else in_first_release
        return {name: hold.MESSAGES[name] for name in names}

    @contextmanager
    def driven(self, root: Path) -> Iterator[Served]:
        """Start a server on a new root, give it some state, and yield a client for it."""
        root.mkdir()
        headers = {"authorization": f"Bearer {self.token}"}
        with (
            self.serve(root) as url,
            httpx.Client(base_url=url, headers=headers, timeout=TIMEOUT_S, trust_env=False) as http,
        ):
            sent = list[httpx.Request]()
            http.event_hooks["request"].append(sent.append)
            self.work(http)
            served = Served(http, root)
            served._calls = [call for call in sent if wire.REQUEST in call.headers]
            yield served

    @pytest.fixture
    def served(self, tmp_path: Path) -> Iterator[Served]:
        """Give each test a client for a newly started server."""
        with self.driven(tmp_path / "root") as served:
            yield served

    # -- authentication and input validation ---------------------------------------------------

    def test_every_route_and_method_needs_the_token(self, served: Served) -> None:
        """Check that every control request without the right bearer token gets a 401."""
        for header in ("", "Bearer wrong", self.token, f"Bearer {self.token}x"):
            for route in (*ROUTES, f"{wire.PREFIX}/unknown"):
                for method in METHODS:
                    headers = {"authorization": header}
                    response = served.http.request(method, route, headers=headers)
                    TOKEN.must(
                        response.status_code == 401, f"{method} {route} {header!r}: {response}"
                    )

    def test_what_is_no_route_is_404(self, served: Served) -> None:
        """Check that an unknown control route, or a wrong HTTP method, gets a 404."""
        for route in (*ROUTES, f"{wire.PREFIX}/unknown"):
            for method in set(METHODS) - {"GET" if route == wire.CAPABILITIES else "POST"}:
                response = served.http.request(method, route, json={})
                ROUTE.must(response.status_code == 404, f"{method} {route}: {response}")

    def test_it_says_what_it_is(self, served: Served) -> None:
        """Check that the server reports its kind, name, schema version and process identity."""
        reported = served.capabilities()
        INPUT.must((reported.kind, reported.name) == (self.kind, self.name), reported)
        INPUT.must(
            (reported.schema_version, reported.num_workers) == (wire.SCHEMA_VERSION, 1), reported
        )
        held = served.report("prepare").instance
        INSTANCE.must(
            held in ("", reported.instance), f"{reported.instance!r}, and under a hold {held!r}"
        )

    def test_bad_bodies_change_nothing(self, served: Served) -> None:
        """Check that a malformed `prepare` request gets a 400, and does not pause the server."""
        served.newer()
        good, url = json.dumps(served.body("prepare")), f"{wire.CHECKPOINT}/prepare"
        for find, put in BAD_BODIES:
            assert find in good
            body = good.replace(find, put, 1)
            response = served.http.post(url, content=body, headers=JSON)
            seen = f"{put[:40]!r} for {find!r}: {refusal(response)}"
            INPUT.must(refusal(response) == (400, wire.BAD_REQUEST), seen)
            INPUT.must(served.phase() == hold.OPEN, seen)

    def test_forms_and_floods_are_refused(self, served: Served) -> None:
        """Check that a body that is not JSON gets a 415, and an oversized one a 413."""
        url, body = f"{wire.CHECKPOINT}/prepare", json.dumps(served.body("prepare"))
        response = served.http.post(url, content=body, headers={"content-type": "text/plain"})
        INPUT.must(refusal(response) == (415, wire.NOT_JSON), refusal(response))
        flood = " " * (2 << 20) + body
        response = served.http.post(url, content=flood, headers=JSON)
        INPUT.must(refusal(response) == (413, wire.TOO_LARGE), refusal(response))
        INPUT.must(served.phase() == hold.OPEN)

    def test_ids_are_no_paths(self, served: Served) -> None:
        """Check that `commit` rejects folder names such as `../x`, and writes nothing."""
        served.reach(hold.HELD)
        before = sorted(served.root.parent.rglob("*"))
        for bad in BAD_IDS:
            url = f"{wire.CHECKPOINT}/commit"
            response = served.http.post(url, json=served.body("commit", folder=bad))
            PATHS.must(
                refusal(response) == (400, wire.BAD_REQUEST), f"{bad!r}: {refusal(response)}"
            )
            PATHS.must(sorted(served.root.parent.rglob("*")) == before, repr(bad))

    # -- the hold ------------------------------------------------------------------------------

    @pytest.mark.parametrize("phase", PATHS_TO_PHASE)
    def test_the_table_of_the_hold(self, served: Served, phase: str) -> None:
        """Check each control message in this phase against the state machine in specs/hold.md."""
        first = ("prepare", "commit", "fence", "restore", "resume", "rollback")
        for name, message in self._messages(*first).items():
            served.reach(phase)
            repeated = message.recorded and name in PATHS_TO_PHASE[phase]
            taken = repeated or phase in message.accepted_in
            target = None if repeated or not taken else HOLD.next(phase, message.event)
            expected = OK if taken else (409, wire.INVALID_PHASE), target or phase
            seen = refusal(served.ask(name)), served.phase()
            MOVES.must(seen == expected, f"{name} while {phase}: {seen}, expected {expected}")

    def test_repeats(self, served: Served) -> None:
        """Check that a retry gets the same response, and one with other arguments a 409."""
        served.reach(hold.COMMITTED)
        first, again = served.said["commit"], served.ask("commit", timeout_s=6.0)
        REPEATS.must(first.json() == again.json(), again.text)
        other = served.ask("prepare", drain="none")
        REPEATS.must(refusal(other) == (409, wire.CONFLICT), refusal(other))

    def test_fences(self, served: Served) -> None:
        """Check that messages of an older save or restore get a 409 while a newer one runs."""
        for phase in hold.CLOSED:
            served.newer()
            old = served.fence
            served.reach(phase)
            new, served.fence = served.fence, old
            for name in self._messages("prepare", "renew", "resume", "rollback"):
                late = refusal(served.ask(name))
                FENCES.must(late == (409, wire.STALE_FENCE), f"older {name} while {phase}: {late}")
            FENCES.must(served.phase() == phase)
            served.fence = new

    def test_a_release_may_overtake_its_prepare(self, served: Served) -> None:
        """Check that a `prepare` that arrives after its own `resume` is rejected."""
        served.newer()
        served.report("resume")
        late = served.ask("prepare")
        FENCES.must(refusal(late) == (409, wire.STALE_FENCE), refusal(late))
        FENCES.must(served.phase() == hold.OPEN)

    @pytest.mark.parametrize("phase", [hold.COMMITTED, hold.STAGED])
    def test_a_hold_ends_with_its_lease(self, served: Served, phase: str) -> None:
        """Check that the server ends a pause by itself when `renew` messages stop."""
        served.reach(phase)
        served.lease_s = SHORT_LEASE_S
        served.report("renew")
        give_up_at = time.monotonic() + PATIENCE_S
        while served.phase() != hold.OPEN:
            LEASES.must(time.monotonic() < give_up_at, served.phase())
            time.sleep(0.05)
        for name, message in self._messages("renew", "drain").items():
            if name == "activate":
                continue  # repeating `resume` with other arguments would be a conflict
            code = hold.refusal_after(hold.LAPSE, message.event, restoring=phase in hold.RESTORING)
            late, expected = refusal(served.ask(name)), (409, code) if code else OK
            LEASES.must(late == expected, f"{name} after it: {late}, expected {expected}")

    # -- parts ---------------------------------------------------------------------------------

    def test_commit_describes_its_files(self, served: Served) -> None:
        """Check that `commit` reports the path, size and SHA-256 of each file that it wrote."""
        served.save()
        place = served.root / served.snapshot / placement.part_folder(self.kind, self.name)
        found = {str(p.relative_to(served.root / served.snapshot)): p for p in place.iterdir()}
        PARTS.must(found.keys() == {file.path for file in served.files}, list(found))
        for file in served.files:
            data = found[file.path].read_bytes()
            reported = (len(data), hashlib.sha256(data).hexdigest())
            PARTS.must(reported == (file.size_bytes, file.sha256), f"{file}: {reported}")

    def test_a_request_to_rebuild_changes_no_session(self, served: Served) -> None:
        """Check that the calls of `work` have no effect if they only ask for a rebuild (W23)."""
        served.save()
        before = served.said["commit"].json().get("revisions")
        for call in served._calls:
            call.headers.update(recovery.REBUILD_HEADERS)
            served.http.send(call)
        served.save()
        after = served.said["commit"].json().get("revisions")
        REBUILDS.must(after == before, f"revisions {after}, expected {before}")

    def test_a_restore_is_activated_by_resume(self, served: Served) -> None:
        """Check that `resume` completes a restore, and that the next save has the same files."""
        served.save()
        served.reach(hold.STAGED)
        served.report("resume", activate=True)
        STAGED.must(served.phase() == hold.OPEN)
        before = served.files
        served.save()
        differing = {file.path for file in before} ^ {file.path for file in served.files}
        STAGED.must(all(map(is_append_only, differing)), "another part after a restore")

    def test_without_a_restore_nothing_is_activated(self, served: Served) -> None:
        """Check that a request to activate restored state gets a 409 if none was loaded."""
        served.newer()
        response = served.ask("resume", activate=True)
        STAGED.must(refusal(response) == (409, wire.INVALID_PHASE), refusal(response))

    def test_a_damaged_part_is_refused(self, served: Served) -> None:
        """Check that `restore` rejects a snapshot file that does not match its checksum."""
        served.save()
        if not served.files:
            pytest.skip("its part has no files")
        damaged = served.root / served.snapshot / served.files[0].path
        damaged.write_bytes(b"{}\n" + damaged.read_bytes())
        served.reach(hold.FENCED)
        response = served.ask("restore")
        STAGED.must(refusal(response) == (409, wire.BAD_STATE), refusal(response))
        STAGED.must(served.phase() == hold.FENCED, served.phase())
