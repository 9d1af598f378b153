"""The demo's program server, and a listener that logs the commands its agents really run."""

from __future__ import annotations

import socketserver
import threading
from typing import TYPE_CHECKING, Any

from starlette.types import ASGIApp

from quiesce.demo.events import EffectLog, EventLog
from quiesce.demo.programs.repositories import TESTS
from quiesce.demo.programs.sandboxes import ENV, INSIDE, sandbox
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.saved.agents import SavedRun
from quiesce.sandboxes.backends.port import SandboxError
from quiesce.sandboxes.program.runs import ProgramRun
from quiesce.sandboxes.program.server import Finished, ProgramServer
from quiesce.storage.journal.program_journal import SHELL
from quiesce.storage.journal.resume import ResumePlan

if TYPE_CHECKING:
    from quiesce.demo.spec import Spec

TOKEN_FILE = "/tmp/witness"  # inside the sandbox
ROLLOUT = "p{group}_g{generation}"  # filled in from the task
# A replay matches commands by their text, so values that change on a restart are in variables.
REPORT = f'python3 -IS "$INSIDE/report.py" $WITNESS {ROLLOUT} {TOKEN_FILE} || exit'
LINE_BYTES = 256


def agent(spec: Spec, name: str) -> ASGIApp:
    """Build the program server's app, and start the listener that logs its agents' commands."""
    witness = CommandListener(spec)
    threading.Thread(target=witness.serve_forever, daemon=True).start()
    port = witness.server_address[1]
    command = ["python3", "-IS", INSIDE / "agent.py", "--user", f"{ROLLOUT}@{spec.life}"]
    # With this variable, the shell wrapper runs commands without recording them.
    sabotage = {"QUIESCE_COMMAND": "sabotage"} if spec.options.sabotage == "double_effect" else {}
    server = AuditedProgramServer(
        name,
        [*map(str, command), "--shell-prefix", REPORT, "{task}"],
        {other: spec.url(other) for other, kind in spec.servers.items() if kind == "policy"},
        spec.places.snapshots,
        spec.token,
        run_token=spec.run_token,
        sandbox=sandbox(spec.places, [port]),
        reward=reward,
        env={**ENV, "INSIDE": INSIDE, "WITNESS": port, **sabotage},
        resume="replay",  # The demo's output says "replayed", so it must not use a handoff.
        scratch=spec.places.scratch,
    )
    server.witness = witness
    return server.app


async def reward(finished: Finished) -> dict[str, Any]:
    """Return a reward of 1 if the tests pass, with two more fields for the audit.

    `turns` counts the commands in the agent's transcript, and `token` is the log id of the last
    command, as read from a file in the sandbox.
    """
    if finished.code:
        raise SandboxError(f"the agent ended with code {finished.code}: {finished.output[-500:]}")
    tests, token = await finished.run(TESTS), await finished.run(["cat", TOKEN_FILE])
    turns = sum(line.startswith("$ ") for line in finished.output.splitlines())
    return {"reward": float(tests.code == 0), "turns": turns, "token": token.output}


class AuditedProgramServer(ProgramServer):
    """Runs coding agents in sandboxes, and announces each run to the logger of their commands."""

    witness: CommandListener

    def _new_run(
        self, request: wire.RunRequest, plan: ResumePlan, saved: SavedRun | None
    ) -> ProgramRun:
        """Register a rollout's new run with the command listener, then create it as usual."""
        self.witness.begins(request, saved)
        return super()._new_run(request, plan, saved)


class CommandListener(socketserver.ThreadingTCPServer):
    """A TCP server that logs each command that a sandbox reports with inside/report.py.

    Files in a sandbox could not reveal a command that ran again during a replay, because they are
    restored afterwards.
    """

    daemon_threads, request_queue_size = True, 128

    def __init__(self, spec: Spec) -> None:
        super().__init__(("127.0.0.1", 0), _Report)
        self._life, self._effects = spec.life, EffectLog(spec.places.effects)
        self._events = EventLog(spec.places.events, shared=True)
        self._runs: dict[str, dict[str, str]] = {}

    def begins(self, request: wire.RunRequest, saved: SavedRun | None) -> None:
        """Register a rollout's new run, and log how many saved calls and commands it has."""
        rollout, run = request.rollout_id, f"{self._life}.{request.attempt_index}"
        lineage = str(request.lineage)
        self._runs[rollout] = {wire.ROLLOUT: rollout, wire.RUN: run, wire.LINEAGE: lineage}
        if saved is not None:
            calls = len(saved.journal.committed())
            commands = sum(entry.server == SHELL for entry in saved.record().entries)
            fields = {"rollout": rollout, "life": self._life, "calls": calls, "commands": commands}
            self._events.write("resumed", **fields)

    def ran(self, rollout: str, turn: str, parent: str = "") -> str:
        """Log a command that a sandbox ran, and return the new log entry's id.

        `parent` is the id of the entry for the sandbox's previous command, or "" if there is none.
        """
        run = self._runs[rollout]
        parent = parent or self._effects.record("seed", run, 0, "")
        return self._effects.record("step", run | {wire.REQUEST: turn}, int(turn), parent)


class _Report(socketserver.StreamRequestHandler):
    """Handles one connection from a sandbox to the `CommandListener`."""

    server: CommandListener

    def handle(self) -> None:
        """Log the command that a sandbox reports, and reply with the new log entry's id."""
        if words := self.rfile.readline(LINE_BYTES).decode().split():
            self.wfile.write(self.server.ran(*words).encode())
