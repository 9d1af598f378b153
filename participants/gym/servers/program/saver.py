"""Takes the save points of one running program (P2, P3)."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable

from attrs import evolve, frozen

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.participants.gym.protocol.values import as_json
from quiesce.participants.gym.servers.hold.gate import Gate
from quiesce.participants.gym.servers.program.conversations import Conversations
from quiesce.participants.gym.servers.program.past import Way
from quiesce.participants.gym.servers.program.runs import ProgramRun
from quiesce.participants.gym.servers.program.saved import SavePoint
from quiesce.participants.gym.servers.runs.neighbours import Neighbours
from quiesce.participants.sandbox.contents import Contents
from quiesce.participants.sandbox.port import Sandbox, State

SAVE_TIMEOUT_S = 900.0  # a reply waits for the save, so one that hangs must end
UNSAVED_TURNS = 10  # before a warning


@frozen
class Setting:
    """What the programs of one server share. saved: told of every state that a sandbox gives."""

    sandbox: Sandbox
    gate: Gate
    neighbours: Neighbours
    counts: Counter[str]
    saved: Callable[[State], None]


class Saver:
    """calls: the open ones. commands: those that run, by number; without the program's own helpers,
    which it started before its first call. replayable: all its commands are in the journal."""

    def __init__(self, run: ProgramRun, name: str, setting: Setting, contents: Contents) -> None:
        self._run, self._name, self._setting, self.contents = run, name, setting, contents
        self.calls, self.commands = set[int](), dict[int, str]()
        self.conversations, point = Conversations(), run.saved.point
        self.replayable = point is None or "replay" in point.ways
        self._failure = ""

    def _all_wait(self) -> bool:
        return bool(self.calls) and not self.commands and not self.conversations.working

    def begin(self) -> None:
        """A call has opened. The copy is made while the model generates."""
        if self._run.copying is None or self._run.copying.done():
            self._run.copying = asyncio.create_task(self._save())

    async def _save(self) -> None:
        run, gate, counts = self._run, self._setting.gate, self._setting.counts
        version = None
        while version != run.journal.version and self._all_wait():
            version = run.journal.version
            try:
                state = await self._state()
                await gate.until(lambda: not gate.still)  # H9
                if run.journal.version == version:  # P2: no call or command has begun or ended
                    open_calls = tuple(sorted(self.calls))
                    run.reach(SavePoint(state, self.contents, open_calls, self._ways()))
                    self._failure = ""
                    counts["save_points"] += 1
                self.contents = await to_daemon(self.contents.compacted, state.contents)
            except Exception as error:  # noqa: BLE001  a sandbox is somebody's code
                self._failure = f"its files cannot be saved: {str(error) or type(error).__name__}"
                counts["failed_saves"] += 1
                run.warn("files", f"{self._failure}. It keeps its last save point")
                return

    async def _state(self) -> State:
        async with asyncio.timeout(SAVE_TIMEOUT_S):
            state = await self._setting.sandbox.save(self._name, self.contents)
        value, contents = as_json(state.value, "state"), frozenset(state.contents)
        self._run.newest = state = evolve(state, value=value, contents=contents)
        self._setting.saved(state)
        return state

    def _ways(self) -> tuple[Way, ...]:
        possible: dict[Way, bool] = {"replay": self.replayable, "handoff": len(self.calls) == 1}
        return tuple(way for way in possible if possible[way])

    def tell_if_behind(self) -> None:
        """After each turn."""
        turns, counts = self._run.unsaved_turns, self._setting.counts
        counts["most_unsaved_turns"] = max(counts["most_unsaved_turns"], turns)
        if turns >= UNSAVED_TURNS:
            running = [f"`{command}` still runs" for command in self.commands.values()]
            why = self._failure or next(iter(running), "its conversations never all wait at once")
            self._run.warn("behind", f"a restore would repeat its last {turns} turns: {why}")
