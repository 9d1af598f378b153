"""A model of the engine, in which events fire rows of the real table and steps run programs.

It generates every possible next move: responses, deadlines, and each fault at any moment.
"""

from __future__ import annotations

from collections.abc import Iterator

from quiesce.fsm.checking.model import rules
from quiesce.fsm.checking.model.world import (
    AT_ONCE,
    DOWN,
    LOST,
    NO,
    NO_FOLDER,
    NOTICED,
    OFF,
    ON,
    ON_DISK,
    OURS,
    OVER,
    PENDING,
    PUBLISHED,
    RANKS,
    RELEASES,
    RELEASING,
    REPEATED,
    RESTORE_PROGRAMS,
    SAVE_PROGRAMS,
    SEALED,
    TAKE,
    TRASH,
    UNKNOWN,
    UNPUBLISHED,
    WRITING,
    YES,
    GateModel,
    Programs,
    ProtocolGuard,
    ProtocolWorld,
    RowCoverage,
    RuleViolation,
    ServerState,
    use_fault,
    with_server,
    without_controller,
)
from quiesce.fsm.tables import hold
from quiesce.fsm.tables.hold import HOLD
from quiesce.fsm.tables.save import CANCELLED, CLAIMED, FAILED, HOLD_LOST, LATE, OK
from quiesce.fsm.tables.table import Row, StateTable

Move = tuple[str, ProtocolWorld]

ALL_GUARDS = frozenset(ProtocolGuard)


def without_pending_reply(server: ServerState) -> ServerState:
    """Return the server as it is once the controller has stopped waiting for its response.

    Undelivered "check" messages are dropped. They only ask whether the server is still paused.
    """
    inbox = tuple(message for message in server.inbox if message != "check")
    return server._replace(reply="", inbox=inbox)


class ProtocolModel(RowCoverage):
    """Models a controller's save, pause or restore against its servers, with injected faults.

    Half of the servers are callers (agent servers), and half are callees (policy servers).
    """

    def __init__(
        self,
        table: StateTable,
        servers: int,
        faults: int,
        *,
        hold_table: StateTable = HOLD,
        programs: Programs | None = None,
        guards: frozenset[ProtocolGuard] = ALL_GUARDS,
    ) -> None:
        super().__init__(table)
        self.name, self.terminal, self.faults = table.name, table.terminal, faults
        self.restoring = "restore_gym" in table.deadlines
        self.pausing = "confirm" in table.deadlines
        self.steps = {line.name: line.step for line in table.lines}
        self._programs = programs or (RESTORE_PROGRAMS if self.restoring else SAVE_PROGRAMS)
        self._guards = guards
        self.participants = servers
        callers = servers - servers // 2
        self._names = [f"agent-{number + 1}" for number in range(callers)]
        self._names += [f"policy-{number + 1}" for number in range(servers - callers)]
        self._gate = GateModel(hold_table, guards, self.fired)
        if self.pausing:
            self._gate.finished = {hold.HELD}

    # -- the current action --------------------------------------------------------------------

    def action(self, world: ProtocolWorld) -> str | None:
        """Return the running step's current action, or None if the step's result is queued."""
        step = self.steps[world.state]
        program = self._programs[step] if step else ()
        return program[world.done] if world.done < len(program) else None

    def verb(self, world: ProtocolWorld) -> str:
        """Return the first word of the controller's current action, or "" if it has none.

        For the action "prepare callers", this is the message "prepare".
        """
        if world.state == OVER:
            return ""
        return (self.action(world) or "").partition(" ")[0]

    def releasing(self, world: ProtocolWorld) -> bool:
        """Return whether the running step resumes rollouts or undoes the operation."""
        return self.steps[world.state] in RELEASING

    # -- events and actions --------------------------------------------------------------------

    def event(self, world: ProtocolWorld, event: str, why: str) -> Move:
        """Apply `event` to the controller's state machine, and return a label and the new world.

        The label starts with `why`. An event without a transition marks the world as broken.
        """
        row = self.fire(world.state, event)
        if row is None:
            wrong = f"{self.table.name} has no row for {event!r} in {world.state!r}"
            return why, world._replace(broken=wrong)
        world = rules.record_event(world, self.steps[world.state], event)
        if row.target == row.source:
            if event in (OK, FAILED, LATE):
                world = world._replace(broken="a step ends or times out without a state change")
            return f"{why} ({self.table.name}: {row})", world
        return f"{why}\n    {self.table.name}: {row}", self._follow(self._leave(world, row))

    def _follow(self, world: ProtocolWorld) -> ProtocolWorld:
        """Begin the new state's step, or in a terminal state, count and check the outcome."""
        if world.state not in self.terminal:
            return self.enter(world)
        self.outcomes[world.state] += 1
        faultless = world.faults == self.faults
        wrong = rules.outcome_violation(world, restoring=self.restoring, faultless=faultless)
        return without_controller(world)._replace(
            broken=world.broken or wrong or self.late_events(world.state)
        )

    def late_events(self, end: str) -> str:
        """Return a problem if any event changes the terminal state `end`, or else ""."""
        for event in self.table.events:
            row = self.fire(end, event)
            if row is None or row.target != row.source:
                return f"{event!r} after the end changes {end!r}"
        return ""

    def _leave(self, world: ProtocolWorld, row: Row) -> ProtocolWorld:
        """Take the transition `row`, which ends the controller's running step.

        The controller stops waiting for responses, and releases its lock on the rows (S3).
        """
        behind = row.event not in (OK, CLAIMED) and self.action(world) == "rename"
        in_inbox = self.action(world) is None and row.event not in (OK, FAILED)
        if behind and world.folder != TRASH:
            world = rules.check_publish(world)
        return world._replace(
            state=row.target,
            done=0,
            servers=tuple(without_pending_reply(server) for server in world.servers),
            barrier=False,
            renaming=world.renaming or behind,
            stale=OK if in_inbox and ProtocolGuard.EPOCH not in self._guards else world.stale,
        )

    def enter(self, world: ProtocolWorld) -> ProtocolWorld:
        """Advance the controller through its step's actions, until one of them has to wait."""
        while (action := self.action(world)) is not None:
            verb, _, whom = action.partition(" ")
            if action in AT_ONCE:
                world = self.perform(world, action)
            elif whom not in RANKS:
                return world
            elif targets := self._targets(world, verb, whom):
                return self._send(world, verb, targets)
            world = world._replace(done=world.done + 1, facts=world.facts | {action})
        return world

    def _send(self, world: ProtocolWorld, verb: str, targets: list[int]) -> ProtocolWorld:
        """Return the world with the message `verb` in flight to the servers in `targets`."""
        servers = list(world.servers)
        for number in targets:
            reply = servers[number].reply or PENDING
            servers[number] = servers[number].sent(verb)._replace(reply=reply)
        world = world._replace(servers=tuple(servers))
        return rules.check_activation(world) if verb == "activate" else world

    def _targets(self, world: ProtocolWorld, verb: str, whom: str) -> list[int]:
        """Return the indexes of the servers that get the message `verb`.

        `whom` names a group of servers, such as "callers" or "callees".
        """
        if verb == "check" and rules.LOSS_KNOWN in world.facts:
            return []  # a hold is already known to be lost, so the check is skipped
        return [
            number
            for number, server in enumerate(world.servers)
            if server.callee in RANKS[whom] and (server.contacted or verb not in RELEASES)
        ]

    def finish(self, world: ProtocolWorld) -> ProtocolWorld:
        """Mark the current action as done, and begin the next."""
        action = self.action(world)
        assert action is not None, "a step that has ended finishes nothing"
        if action in world.facts and action not in REPEATED:
            return world._replace(broken=f"{action!r} was done twice in one attempt")
        return self.enter(world._replace(done=world.done + 1, facts=world.facts | {action}))

    def perform(self, world: ProtocolWorld, action: str) -> ProtocolWorld:
        """Apply an action that the controller performs itself, without messages."""
        verb, _, whom = action.partition(" ")
        if action == "start renewal" and world.renewal == ON:
            return world._replace(broken="H3: two renewals run at once")
        if verb == "tell":
            servers = (
                server._replace(contacted=server.contacted or server.callee == (whom == "callees"))
                for server in world.servers
            )
            return world._replace(servers=tuple(servers))
        if action in ("cut", "load controller"):
            return rules.record_instant(world, staged=self.restoring)
        if action in ("begin block", "end block"):
            return (
                rules.check_block_start(world) if verb == "begin" else rules.record_block_end(world)
            )
        if action == "claim":
            claimed = world.folder in (UNPUBLISHED, SEALED)
            return rules.check_claim(world)._replace(folder=TRASH if claimed else world.folder)
        changes = {
            "start renewal": {"renewal": ON},
            "stop renewal": {"renewal": OFF if world.renewal == ON else world.renewal},
            "stop dispatch": {"dispatch": False},
            "open dispatch": {"dispatch": True},
            "take barrier": {"barrier": True},
            "drop barrier": {"barrier": False},
            "seal": {"folder": SEALED},
        }
        return world._replace(**changes.get(action, {}))  # type: ignore[arg-type]

    def rename(self, world: ProtocolWorld, *, left_behind: bool = False) -> ProtocolWorld:
        """Return the model state after the rename that publishes the snapshot.

        `left_behind` means that the controller had already stopped waiting for the rename.
        """
        if left_behind:  # the rules were checked when the rename was left running
            folder = TRASH if world.folder == TRASH else PUBLISHED
            return world._replace(renaming=False, folder=folder)
        return rules.check_publish(world)._replace(folder=PUBLISHED)

    # -- the Model interface -------------------------------------------------------------------

    def start(self) -> ProtocolWorld:
        """Return the initial state, with all servers open and the first step begun."""
        servers = tuple(ServerState(callee=name.startswith("policy")) for name in self._names)
        folder, dispatch = ("", False) if self.restoring else (UNPUBLISHED, True)
        folder = NO_FOLDER if self.pausing else folder
        return self.enter(
            ProtocolWorld(self.table.initial, servers, folder, self.faults, dispatch=dispatch)
        )

    def canonical(self, world: ProtocolWorld) -> ProtocolWorld:
        """Sort the servers, and clear the fields that no move or rule reads any more.

        Servers with the same role are interchangeable, so their order does not matter.
        """
        servers = world.servers
        if rules.WENT_WRONG in world.facts and not world.token:  # a token may be used again
            servers = tuple(server._replace(part=False, quiet=False) for server in servers)
        ordered = tuple(sorted(servers))
        return world if ordered == world.servers else world._replace(servers=ordered)

    def ended(self, world: ProtocolWorld) -> bool:
        """Return whether the operation is over, with no server paused or message in flight."""
        return world.state == OVER and not any(
            server.inbox or server.closed for server in world.servers
        )

    def problem(self, world: ProtocolWorld) -> str:
        """Return the rule that this state breaks, or ""."""
        return world.broken or rules.problem(world, self.steps.get(world.state))

    def moves(self, world: ProtocolWorld) -> Iterator[Move]:
        """Yield the next moves. Once the operation is over, each server is explored on its own."""
        for label, after in self._moves(world):
            if after.state != OVER or len(after.servers) == 1:
                yield label, after
                continue
            for number, server in enumerate(after.servers):
                followed = f"{label}\n    from here on: {self._name(after, number)} alone"
                yield followed, after._replace(servers=(server,))

    def _moves(self, world: ProtocolWorld) -> Iterator[Move]:
        """Yield every next move of the servers and the controller."""
        yield from self.environment_moves(world)
        if world.state != OVER:
            yield from self._step_moves(world)
            yield from self._outside_moves(world)

    def environment_moves(self, world: ProtocolWorld) -> Iterator[Move]:
        """Yield the moves that can happen with or without a controller."""
        for number, server in enumerate(world.servers):
            if number == 0 or world.servers[number - 1] != server:
                yield from self._server_moves(world, number)
        if world.renaming:
            yield "the abandoned rename ends", self.rename(world, left_behind=True)
        if not world.newer and (world.state == OVER or world.faults):
            yield "a newer controller takes over", self._take_over(world)

    # -- servers -------------------------------------------------------------------------------

    def _server_moves(self, world: ProtocolWorld, number: int) -> Iterator[Move]:
        """Yield one server's moves, such as handling a message, a lease expiry or a crash."""
        name, server = self._name(world, number), world.servers[number]
        for message in sorted(set(server.inbox)):
            yield from self._message_moves(world, number, message)
        if server.phase == DOWN:
            again = server._replace(phase=hold.OPEN)
            yield f"{name} restarts", with_server(world, number, again)
            return
        maintained = self._is_lease_maintained(world, server)
        if server.closed and not maintained:
            yield f"the lease of {name} ends", self._lapse(world, number)
        if not world.faults:
            return
        faulty = use_fault(world)
        if server.closed and maintained:
            yield f"the lease of {name} ends", self._lapse(faulty, number)
        if server.quiet and (server.part or WRITING in server.inbox):
            moved = server._replace(quiet=False)
            yield f"state changes on {name}", with_server(faulty, number, moved)
        yield f"{name} crashes", with_server(faulty, number, _crashed(server))

    def _lapse(self, world: ProtocolWorld, number: int) -> ProtocolWorld:
        """Return the world after the lease of the server at index `number` has expired."""
        try:
            return with_server(world, number, self._gate.lapse(world.servers[number]))
        except RuleViolation as broken:
            return world._replace(broken=str(broken))

    def _is_lease_maintained(self, world: ProtocolWorld, server: ServerState) -> bool:
        """Return whether a controller is still renewing or releasing this server's lease.

        If so, the model counts an expiry as an injected fault. Otherwise expiry is the normal way
        for the server to resume (H3).
        """
        if world.first == ON and server.fence == OURS:
            return True  # the first process renews it until that process ends (R8)
        if world.state == OVER or server.fence != OURS:
            return False
        return world.renewal == ON or (self.releasing(world) and not world.server_faulted)

    def _message_moves(self, world: ProtocolWorld, number: int, message: str) -> Iterator[Move]:
        """Yield the ways in which a server handles a message, and what happens to its response."""
        name, server = self._name(world, number), world.servers[number].without(message)
        try:
            after, ok = self._gate.handle(server, message)
        except RuleViolation as broken:
            yield f"{name} handles {message}", world._replace(broken=str(broken))
            return
        verb = "commit" if message == WRITING else message
        awaited = server.reply == PENDING and self.verb(world) == verb
        reply = server.reply if ok is None or not awaited else YES if ok else NO
        action_text = (
            f"begins to {verb}" if ok is None else f"answers {verb}: {'yes' if ok else 'no'}"
        )
        yield f"{name} {action_text}", with_server(world, number, after._replace(reply=reply))
        if not awaited or ok is None:
            return
        if server.phase == DOWN:
            silent = server._replace(reply=LOST)
            yield f"{name} does not answer {verb}", with_server(world, number, silent)
        if world.faults:
            yield from self._message_fault_moves(world, number, (server, after), verb)

    def _message_fault_moves(
        self, world: ProtocolWorld, number: int, around: tuple[ServerState, ServerState], verb: str
    ) -> Iterator[Move]:
        """Yield the faults of one message. `around` is the server before and after handling it."""
        name = self._name(world, number)
        refusing, silent = use_fault(world, server_faulted=self.releasing(world)), use_fault(world)
        before, after = (server._replace(reply=NO) for server in around)
        yield f"{name} refuses {verb}", with_server(refusing, number, before)
        yield f"{name} does {verb}, then fails", with_server(refusing, number, after)
        before, after = (server._replace(reply=LOST) for server in around)
        yield f"{name} does {verb}; its answer is lost", with_server(silent, number, after)
        yield f"{verb} to {name} is lost", with_server(silent, number, before)

    # -- the controller's step -----------------------------------------------------------------

    def _step_moves(self, world: ProtocolWorld) -> Iterator[Move]:
        """Yield the ways in which the running step can advance, end or time out."""
        action = self.action(world)
        if action is None:
            event = FAILED if world.incomplete and self.releasing(world) else OK
            yield self.event(world, event, "the step ends")
        elif any(server.reply for server in world.servers):
            yield from self._response_moves(world)
        else:
            yield from self._work(world, action)
        yield from self._deadline(world, action)

    def _response_moves(self, world: ProtocolWorld) -> Iterator[Move]:
        """Yield the controller's reaction once all responses have arrived, or one is a refusal."""
        verb, releasing = self.verb(world), self.releasing(world)
        replies = {server.reply for server in world.servers} - {""}
        if replies == {YES} or (releasing and PENDING not in replies):
            servers = tuple(server._replace(reply="") for server in world.servers)
            received = world._replace(
                servers=servers, incomplete=world.incomplete or replies != {YES}
            )
            yield f"all servers have answered {verb}", self.finish(received)
        elif NO in replies and not releasing:
            event = HOLD_LOST if verb == "check" else FAILED
            yield self.event(world, event, f"the controller receives a refusal of {verb}")

    def _work(self, world: ProtocolWorld, action: str) -> Iterator[Move]:
        """Yield the success and the failures of an action that the controller does itself."""
        if action == "rename":
            yield from self._renames(world)
            return
        if action == "seal" and world.folder == TRASH:
            yield self.event(world, FAILED, "the folder to seal is gone")
            return
        yield f"done: {action}", self.finish(self.perform(world, action))
        if action == "claim" and world.bad_disk:
            yield f"{action} fails; the next start sweeps", self.finish(world)
        if world.bad_disk and action in ON_DISK:
            yield self.event(world, FAILED, f"the disk fails in {action!r}")
        elif world.faults:
            after = use_fault(world, server_faulted=False)._replace(bad_disk=action in ON_DISK)
            yield self.event(after, FAILED, f"{action!r} fails")

    def _renames(self, world: ProtocolWorld) -> Iterator[Move]:
        """Yield the outcomes of publishing a snapshot by renaming its folder.

        Publishing has definitely failed only once a controller has moved the folder to the trash
        (S2).
        """
        if world.folder == TRASH and ProtocolGuard.CLAIMED in self._guards:
            yield self.event(world, CLAIMED, "the folder was claimed")
            return
        yield "the folder is renamed", self.finish(self.rename(world))
        if world.bad_disk or world.faults:
            after = (
                world
                if world.bad_disk
                else use_fault(world, server_faulted=False)._replace(bad_disk=True)
            )
            after = after._replace(folder=TRASH)
            yield self.event(after, CLAIMED, "the rename fails and the folder is claimed")

    def _deadline(self, world: ProtocolWorld, action: str | None) -> Iterator[Move]:
        """Yield the expiry of the step's deadline.

        A timeout counts as an injected fault, with two exceptions: a response or the disk already
        hangs, or the step is `publish`, whose deadline only limits how long servers stay paused.
        """
        step = self.steps[world.state]
        hangs = any(server.reply == LOST for server in world.servers)
        hangs |= (action in ON_DISK and world.bad_disk) or step == "publish"
        if hangs or world.faults:
            after = world if hangs else use_fault(world)
            yield self.event(after, LATE, f"the deadline of {step!r} passes")

    # -- events from outside the step ----------------------------------------------------------

    def _outside_moves(self, world: ProtocolWorld) -> Iterator[Move]:
        """Yield outside events: a pause ends early, a late result, a cancellation or a crash."""
        if world.renewal == ON and any(self._lost(world, server) for server in world.servers):
            yield "the renewal notices a lost hold", world._replace(renewal=NOTICED)
        if world.renewal == NOTICED:
            after = world._replace(renewal=OFF)
            yield self.event(after, HOLD_LOST, "the controller learns of a lost hold")
        if world.stale:
            after = world._replace(stale="")
            yield self.event(after, world.stale, "the late answer of an earlier step arrives")
        if world.cancelled or world.faults:
            after = (
                world
                if world.cancelled
                else use_fault(world, server_faulted=False)._replace(cancelled=True)
            )
            yield self.event(after, CANCELLED, "the caller cancels")
        if world.faults:
            yield "the controller crashes", self._crash(world)

    def _lost(self, world: ProtocolWorld, server: ServerState) -> bool:
        """Return whether a server that had confirmed its pause has since resumed or changed."""
        if rules.LOSS_KNOWN in world.facts:
            return False  # a pause learns only of its first lost hold
        rank = "callees" if server.callee else "callers"
        if not world.facts & {f"prepare {rank}", f"fence {rank}"}:
            return False
        moved = server.part and not server.quiet
        return server.fence != OURS or bool(server.ended) or not server.closed or moved

    def _crash(self, world: ProtocolWorld) -> ProtocolWorld:
        """Return the world after the controller has crashed, which uses up one fault."""
        return without_controller(world._replace(faults=world.faults - 1))

    def _take_over(self, world: ProtocolWorld) -> ProtocolWorld:
        """Model the start of a newer controller, such as a restarted trainer.

        It moves the unpublished snapshot to the trash (F6), and sends every server its newer
        fencing token.
        """
        after = world if world.state == OVER else use_fault(world)
        folder = TRASH if world.folder in (UNPUBLISHED, SEALED) else world.folder
        servers = tuple(server.sent(TAKE) for server in world.servers)
        return after._replace(newer=True, folder=folder, servers=servers)

    def _name(self, world: ProtocolWorld, number: int) -> str:
        """Return how a move's description refers to the server at index `number`."""
        return self._names[number] if len(world.servers) > 1 else "the server"


def _crashed(server: ServerState) -> ServerState:
    """Return the server without its memory and running handlers. Its part on disk survives."""
    inbox = tuple(message for message in server.inbox if message != WRITING)
    reply = LOST if server.reply == PENDING and WRITING in server.inbox else server.reply
    return server._replace(
        phase=DOWN, fence=UNKNOWN, ended="", quiet=False, inbox=inbox, reply=reply
    )
