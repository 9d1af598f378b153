"""docs/reference/limits.md matches the constants in the source."""

from __future__ import annotations

import pytest

from quiesce.cli import command, list_snapshots
from quiesce.fsm.ports import store
from quiesce.monitoring import history
from quiesce.participants.controller import recovery_steps
from quiesce.participants.data_plane import plane as data_plane
from quiesce.participants.gym.client import retire_queue
from quiesce.replay import event_loop
from quiesce.sandboxes.backends import failures, workspace
from quiesce.sandboxes.backends.inside import shell
from quiesce.sandboxes.program import attempt, commands, gateway
from quiesce.servers.hold import gate, writing
from quiesce.servers.http import limits
from quiesce.servers.resource import sessions
from quiesce.storage.disk import tree
from quiesce.storage.parts import part
from quiesce.util import reply, strict
from tests.fresh import REPOSITORY

KIB, MIB = 1 << 10, 1 << 20
PAGE = (REPOSITORY / "docs" / "reference" / "limits.md").read_text()
ROWS = [
    ("Nesting of saved", strict.MAX_NESTING),
    ("One record", f"{writing.MAX_LINE_BYTES >> 30} GiB"),
    ("Manifest", f"{store.MANIFEST_BYTES // MIB} MiB"),
    ("Files per participant", part.MAX_OPEN),
    ("Recorded replies", sessions.MAX_ANSWERS),
    ("Snapshot size", f"{list_snapshots.CHECKED_BYTES >> 30} GiB"),
    ("`attempts.jsonl`", f"{history.LIMIT_BYTES // MIB} MiB"),
    ("Folder depth", tree.MAX_LEVELS),
    ("Line length", command.MAX_CHARS),
    ("Lines of output", command.MAX_LINES),
    ("Dimensions of a column", data_plane.MAX_DIMENSIONS),
    ("Digits of a number", reply.MAX_DIGITS),
    ("Recoveries of one history", recovery_steps.MAX_RECOVERIES),
    ("Queued cleanup messages", retire_queue.MAX_WAITING),
    ("Threads per agent server", event_loop.MAX_THREADS),
    ("Requests of one program", gateway.MAX_REQUESTS),
    ("Recorded output of one command", f"{shell.RECORDED_BYTES // MIB} MiB"),
    ("Recorded output of one start", f"{commands.RUN_BYTES // MIB} MiB"),
    ("Changed files of one", f"{workspace.MAX_BYTES >> 30} GiB"),
    ("Time to copy", f"{failures.SAVE_TIMEOUT_S:g} s"),
    ("Wait for the other", f"{attempt.PATIENCE_S:g} s; {attempt.NESTED_PATIENCE_S:g} s"),
    ("Names or problems", gate.MAX_NAMES),
    ("Names or problems", strict.MAX_PROBLEMS),
]
OF_SERVERS = {
    "HEAD_BYTES": ("Request line and headers", f"{limits.HEAD_BYTES // KIB} KiB"),
    "HEADERS": ("Request line and headers", f"{limits.HEADERS} headers"),
    "HEAD_TIMEOUT_S": ("Time to send the headers", f"{limits.HEAD_TIMEOUT_S:g} s"),
    "IDLE_TIMEOUT_S": ("Idle connection", f"{limits.IDLE_TIMEOUT_S} s"),
    "MESSAGE_BYTES": ("Control message", f"{limits.MESSAGE_BYTES // MIB} MiB;"),
    "LISTS_BYTES": ("Control message", f"; {limits.LISTS_BYTES // MIB} MiB"),
    "CALL_BYTES": ("Body of a model call", f"{limits.CALL_BYTES // MIB} MiB"),
    "STATE_BYTES": ("Task, journal or session", "None"),
    "ROW_BYTES": ("Token-capture row", f"{limits.ROW_BYTES // MIB} MiB"),
    "NESTING": ("Nesting in a control message", limits.NESTING),
    "BODY_TIMEOUT_S": ("Time to send the body", f" {limits.BODY_TIMEOUT_S:g} s,"),
    "BODY_BYTES_PER_S": ("Time to send the body", f"each {limits.BODY_BYTES_PER_S // KIB} KiB"),
    "KEPT_BYTES": ("Recent replies", f"{limits.KEPT_BYTES // MIB} MiB"),
    "DETAIL": ("Error text", f"{limits.DETAIL:,} characters"),
    "RUNS": ("Concurrent runs", limits.RUNS),
}


@pytest.mark.parametrize(("row", "limit"), [*ROWS, *OF_SERVERS.values()])
def test_a_documented_limit_matches_the_source(row: str, limit: int | str) -> None:
    (line,) = [line for line in PAGE.splitlines() if line.startswith(f"| {row}")]
    assert (f"{limit:,}" if isinstance(limit, int) else limit) in line.split("|")[2]


def test_every_server_limit_is_documented() -> None:
    assert {name for name in vars(limits) if name.isupper()} == {*OF_SERVERS, "MIB", "MAX_NESTING"}
