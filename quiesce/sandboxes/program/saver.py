"""Takes the save points of one running program.

It may be saved only while none of its conversations is using tools, which is inferred from requests
and replies. It must also have repeated each model call whose reply it never got, or else it gets no
reward either.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Callable, Collection, Coroutine
from typing import Any

from attrs import evolve, frozen

from quiesce.models.apis import replies
from quiesce.models.apis.requests import Request
from quiesce.models.trained_models import TrainedModels
from quiesce.participants.gym.protocol.wire import ResumeMethod
from quiesce.sandboxes.backends.failures import saved_state
from quiesce.sandboxes.backends.port import IncompleteState, Sandbox, State, saves_processes
from quiesce.sandboxes.program import saved
from quiesce.sandboxes.program.budget import Budget, Limits
from quiesce.sandboxes.program.command_line import CommandPatterns
from quiesce.sandboxes.program.forks import SavePointArchive
from quiesce.sandboxes.program.recorded_history import MainConversation
from quiesce.sandboxes.program.runs import ProgramRun
from quiesce.sandboxes.program.saved import SavePoint
from quiesce.servers.hold.gate import ServerGate
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.storage.disk.contents import Contents
from quiesce.storage.journal.program_journal import fork_details
from quiesce.util.daemons import to_daemon
from quiesce.util.reply import Reply

DELIBERATE_S = 60.0  # a program that hangs up later than this is assumed to have timed out

UNSAVED_TURNS = 10  # turns without a save point before a warning is logged


class ConversationTracker:
    """Tracks a program's conversations, each identified by the digest of its last request.

    Attributes:
        working: The conversations whose last reply called a tool and that have sent no request
            since, each with the ids in that reply.
    """

    def __init__(self) -> None:
        self.working: dict[str, set[str]] = {}
        self._ends, self._replies = set[str](), 0

    def record_request(self, request: Request) -> int:
        """Record a model request, and count the model replies in it that quiesce never served.

        A count above 0 suggests that the program also calls a model directly.
        """
        seen_lengths = [at for at, prefix in enumerate(request.prefixes, 1) if prefix in self._ends]
        self._ends.add(request.end)
        waiting = self.working.keys() & request.prefixes
        if not waiting:  # some programs shorten old messages
            answers = request.last_ids
            waiting = {end for end, ids in self.working.items() if not ids.isdisjoint(answers)}
        if not waiting and not seen_lengths and request.tools:
            # A new conversation with tools is taken for their sub-agent, so they are waiting.
            waiting = set(self.working)
        for end in waiting:
            del self.working[end]
        return max(0, request.turns_after(seen_lengths[0]) - self._replies) if seen_lengths else 0

    def record_reply(self, request: Request, reply: Reply) -> None:
        """Record a reply. If it calls a tool, mark its conversation as busy running that tool."""
        self._replies += reply.good
        if replies.calls_tools(reply):
            self.working[request.end] = replies.ids_in(reply)


class LostCalls:
    """The failed and abandoned model calls of one start of a program.

    A call is identified by the digest of its history (`Request.end`), so that a repeat is
    recognized.
    """

    def __init__(self) -> None:
        self._lost: dict[str, str] = {}  # what went wrong, by `Request.end`
        self._deferred: dict[str, Reply] = {}
        self._cancelled: dict[str, int] = {}  # sequence numbers of calls perhaps dropped on purpose
        # The path and failure of each call to a route that has never worked.
        self._probes: dict[str, tuple[str, str]] = {}
        self._working_paths = set[str]()
        self._sequence, self._last_answered = itertools.count(1), 0
        self._last_begun = ""
        self._checks: dict[str, asyncio.Task[bool]] = {}  # whether the model worked at a hang-up

    def __bool__(self) -> bool:
        """Return whether there is a lost call that the program has not repeated yet."""
        return bool(self._lost)

    def begin(self, request: Request) -> int:
        """Record the start of a call, which may repeat a lost one. Return its sequence number."""
        self._last_begun = request.end
        self._lost.pop(request.end, None)
        self._cancelled.pop(request.end, None)
        self._probes.pop(request.end, None)
        if check := self._checks.pop(request.end, None):
            check.cancel()
        for end in self._cancelled.keys() & request.prefixes:
            self._lost[end] = "it hung up"
        return next(self._sequence)

    def record_reply(self, request: Request, sequence: int) -> None:
        """Record that model call number `sequence` got a reply, so its URL path is supported.

        Earlier errors on that path were excused as the program testing which APIs exist. They now
        count as real failures.
        """
        self._last_answered = max(self._last_answered, sequence)
        self._working_paths.add(request.path)
        for end, (path, why) in list(self._probes.items()):
            if path == request.path:
                self._lost[end] = why
                del self._probes[end]

    def failed(self, request: Request, why: str, *, unsupported: bool = False) -> None:
        """Record that a model call failed for the reason `why`.

        `unsupported` means that the model server does not seem to offer the route. Unless another
        call there succeeds, that is taken for an API probe or a configuration error, not an outage
        (W50).
        """
        if unsupported and request.path not in self._working_paths:
            self._probes[request.end] = request.path, why
        else:
            self._lost[request.end] = why

    def hung_up(self, request: Request, sequence: int, waited_s: float, *, held: bool) -> None:
        """Record that the program disconnected from model call number `sequence`.

        If the call took long or a pause delayed it (`held`), the program probably timed out, so the
        call counts as failed. Otherwise it counts as cancelled on purpose.
        """
        if held or waited_s >= DELIBERATE_S:
            self.failed(request, f"it hung up after {waited_s:.0f} s. Raise its HTTP timeout")
        else:
            self._cancelled[request.end] = sequence

    def check_hang_up(self, request: Request, model_responds: Coroutine[Any, Any, bool]) -> None:
        """Begin to find out whether only this call's reply took too long."""
        self._checks[request.end] = asyncio.create_task(model_responds)

    async def accept_hang_ups(self) -> bool:
        """Make outcomes of the hang-ups on a model that worked. Return whether one was lost."""
        had_outage = bool(self.outage)
        for end, check in list(self._checks.items()):
            if await check:
                self._lost.pop(end, None)
                self._cancelled.pop(end, None)
        return had_outage and not self.outage

    def defer(self, request: Request, error: Reply) -> None:
        """Keep an error reply, to deliver it when the program retries the request.

        The error cannot be delivered now, because a keep-alive has already sent status 200.
        """
        self._deferred[request.end] = error
        self.failed(request, f"status {error.status} came after the response had begun")

    def deferred(self, request: Request) -> Reply | None:
        """Remove and return the error that was stored for this request's retry, if any."""
        return self._deferred.pop(request.end, None)

    @property
    def outage(self) -> str:
        """The reason why the program gets no reward if it ends now, or an empty string."""
        for end, why in self._lost.items():
            if end == self._last_begun:
                return f"the program ended after its last model call failed: {why}"
            return f"the program continued without repeating a model call that failed: {why}"
        if max(self._cancelled.values(), default=0) > self._last_answered:
            return "the program hung up on a model call, and then ended. Raise its HTTP timeout"
        return ""


@frozen
class ProgramContext:
    """What all programs of one server share. `saved` is called with each state of a sandbox."""

    sandbox: Sandbox
    gate: ServerGate
    router: ServiceRouter
    counts: Counter[str]
    saved: Callable[[State], None]
    resume: tuple[ResumeMethod, ...]
    limits: Limits
    patterns: CommandPatterns
    archive: SavePointArchive | None
    trained: TrainedModels


class Saver:
    """Copies the sandbox's files (a save point) whenever the whole program waits for the model.

    Attributes:
        calls: The entry numbers of the open model calls.
        commands: The running commands, by entry number. The program's helpers, which it started
            before its first model call, are not included.
        replayable: Whether all of the program's commands are in the journal.
        is_due: Whether the next model call gets a save point.
    """

    def __init__(
        self, run: ProgramRun, name: str, context: ProgramContext, contents: Contents
    ) -> None:
        self._run, self._name, self._context, self.contents = run, name, context, contents
        self.gate = context.gate.seen_by(run.during_pause)
        self.calls, self.commands = set[int](), dict[int, str]()
        self.conversations, point = ConversationTracker(), run.saved.point
        self.replayable = point is None or "replay" in point.ways
        self.lost_calls, self.budget = LostCalls(), Budget(run, context.limits)
        self._main_conversation, self._failure = MainConversation(run.journal), ""
        self._saves_memory = saves_processes(context.sandbox)
        # Memory is expensive to save, so that waits for a snapshot, unless forks need it.
        self._saves_every_call = not self._saves_memory or context.archive is not None
        self.is_due = self._saves_every_call

    def _is_waiting_for_model(self) -> bool:
        """Return whether the whole program is waiting for the model, and so may be saved."""
        # The journal records neither condition, so a restored program would escape it.
        if self.lost_calls or self.budget.reached:
            return False
        return bool(self.calls) and not self.commands and not self.conversations.working

    def begin(self) -> None:
        """Start taking a save point for a new call, so that the copy overlaps the generation."""
        if self.is_due and not self._run.is_copying:
            self._run.copying = asyncio.create_task(self._save())

    def request_save_point(self) -> None:
        """Take a save point now if the program waits for the model, or else at its next call."""
        point = self._run.saved.point
        if point is None or set(point.open_calls) != self.calls:
            self.is_due = True
            self.begin()

    async def _save(self) -> None:
        """Copy the sandbox's files into a new save point, and log a failure instead of raising.

        If a call or command begins or ends meanwhile, the copy is discarded and taken again.
        """
        run, gate, counts = self._run, self.gate, self._context.counts
        version = None
        while version != run.journal.version and self._is_waiting_for_model():
            version = run.journal.version
            try:
                point = await self._take_save_point()
                await self._retain(point, version)
                # No save point may change while the server is held (H9).
                await gate.until(lambda: not gate.drained)
                if run.journal.version == version:  # no call or command has begun or ended
                    run.set_save_point(self._with_fallback(point))
                    self._failure, self.is_due = "", self._saves_every_call
                    counts["save_points"] += 1
                needed = point.needed() | (run.saved.point or point).needed()
                self.contents = await to_daemon(self.contents.compacted, needed)
            except IncompleteState as error:
                self._failure = str(error)
                counts["incomplete_states"] += 1
                run.warn("incomplete", f"{error}. The rollout keeps its last complete save point")
                return
            except Exception as error:  # noqa: BLE001  the sandbox is user code
                self._failure = f"its files cannot be saved: {str(error) or type(error).__name__}"
                counts["failed_saves"] += 1
                run.warn("files", f"{self._failure}. The rollout keeps its last save point")
                return

    async def _take_save_point(self) -> SavePoint:
        """Copy the sandbox's files into a new save point. The caller sets its resume methods."""
        open_calls, entries = tuple(sorted(self.calls)), self._run.journal.issued
        active_s, state = self._run.clock.peek_s(), await self._save_sandbox()
        earlier = await self._turn_files(open_calls[-1])
        return SavePoint(state, self.contents, open_calls, (), entries, active_s, earlier)

    async def _retain(self, point: SavePoint, version: int) -> None:
        """Archive a save point for forks, if the journal ends with its only open call."""
        archive, journal = self._context.archive, self._run.journal
        if archive is None or journal.version != version or point.open_calls != (point.entries,):
            return
        details = fork_details(journal.entry(point.entries))
        assert details is not None
        point = evolve(self._with_fallback(point), fallback=None)
        try:
            await to_daemon(archive.write, details.save_point, point)
        except OSError as error:
            self._run.warn("archive", f"a save point could not be retained for forks: {error}")

    async def _save_sandbox(self) -> State:
        """Save the sandbox within a time limit, and register and return its state."""
        state = await saved_state(self._context.sandbox.save(self._name, self.contents))
        self._run.newest = state
        self._context.saved(state)
        return state

    async def _turn_files(self, number: int) -> saved.TurnFiles | None:
        """Return the sandbox's files at each turn up to journal entry `number`, for replay.

        Return None if no replay could use them, an earlier turn's are missing, or they are too
        large.
        """
        sandbox, last = self._context.sandbox, self._run.saved.point
        is_of_use = self.replayable and "replay" in self._context.resume
        if not (is_of_use and isinstance(sandbox, saved.Splitting)) or (last and not last.steps):
            return None
        if (parts := await sandbox.split(self._name, self.contents)) is None:
            return None
        before = (last and last.steps) or saved.TurnFiles(parts[0])
        now = await to_daemon(before.with_turn, number, *parts, self.contents)
        if now.replaced_bytes <= saved.MAX_BYTES:
            return now
        self._run.warn(
            "steps",
            f"earlier versions of the program's files exceed {saved.MAX_BYTES} bytes and are "
            "dropped. After a restore, the rollout may start over when the program summarizes its "
            "history",
        )
        return None

    def _with_fallback(self, point: SavePoint) -> SavePoint:
        """Return `point` with its usable resume methods, and older save points for the others.

        "replay" repeats the saved calls. "handoff" gives a new process the saved files and
        conversation. If a configured method cannot resume from `point`, the newest save point from
        which it can is attached as a fallback.
        """
        if self._saves_memory:
            return evolve(point, ways=("memory",))
        self._main_conversation.update()
        can_hand_off = point.open_calls == (self._main_conversation.tip,)
        possible: dict[ResumeMethod, bool] = {"replay": self.replayable, "handoff": can_hand_off}
        ways = tuple(method for method in possible if possible[method])
        missing = set(self._context.resume).difference(ways)
        return evolve(point, ways=ways, fallback=_newest_with(missing, self._run.saved.point))

    def warn_if_behind(self) -> None:
        """Warn if the save point is many turns old. Call this after each turn."""
        turns, counts = self._run.unsaved_turns, self._context.counts
        counts["most_unsaved_turns"] = max(counts["most_unsaved_turns"], turns)
        if turns >= UNSAVED_TURNS and self.is_due:
            running = [f"`{command}` still runs" for command in self.commands.values()]
            why = self._failure or next(iter(running), "its conversations never all wait at once")
            self._run.warn(
                "behind", f"a restore would repeat this rollout's last {turns} turns: {why}"
            )


def _newest_with(ways: Collection[ResumeMethod], point: SavePoint | None) -> SavePoint | None:
    """Return a chain with the newest save point for each resume method in `ways`.

    It searches `point` and its older fallbacks, and returns None if none supports any of them.
    """
    if point is None or not ways:
        return None
    rest = _newest_with(set(ways).difference(point.ways), point.fallback)
    return rest if set(ways).isdisjoint(point.ways) else evolve(point, fallback=rest)
