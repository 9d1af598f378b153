"""A model of the engine, in which events fire rows of the real table and steps run programs."""

from __future__ import annotations

from quiesce.fsm.checking.model import rules
from quiesce.fsm.checking.model.firing import Firing
from quiesce.fsm.checking.model.server import ASKED, Guard, Server
from quiesce.fsm.checking.model.step_actions import (
    AT_ONCE,
    RANKS,
    RELEASES,
    RELEASING,
    REPEATED,
    RESTORE_PROGRAMS,
    SAVE_PROGRAMS,
    Programs,
)
from quiesce.fsm.checking.model.world import (
    OFF,
    ON,
    OVER,
    PUBLISHED,
    SEALED,
    TRASH,
    UNPUBLISHED,
    World,
    over,
)
from quiesce.fsm.tables.save import CLAIMED, FAILED, LATE, OK
from quiesce.fsm.tables.table import Row, Table

Move = tuple[str, World]


class Coordinator(Firing):
    """Models how the engine runs one table."""

    def __init__(
        self, table: Table, faults: int, programs: Programs | None, guards: frozenset[Guard]
    ) -> None:
        super().__init__(table)
        self.name, self.terminal, self.faults = table.name, table.terminal, faults
        self.restoring = "restore_gym" in table.deadlines
        self.pausing = "confirm" in table.deadlines
        self.steps = {line.name: line.step for line in table.lines}
        self._programs = programs or (RESTORE_PROGRAMS if self.restoring else SAVE_PROGRAMS)
        self._guards = guards

    # -- the current action --------------------------------------------------------------------

    def action(self, world: World) -> str | None:
        """Return the running step's current action, or None if the step's result is queued."""
        step = self.steps[world.state]
        program = self._programs[step] if step else ()
        return program[world.done] if world.done < len(program) else None

    def verb(self, world: World) -> str:
        """Return the verb of the current action, such as a message that awaits its responses."""
        if world.state == OVER:
            return ""
        return (self.action(world) or "").partition(" ")[0]

    def releasing(self, world: World) -> bool:
        """Return whether the running step resumes rollouts or undoes the operation."""
        return self.steps[world.state] in RELEASING

    # -- events and actions --------------------------------------------------------------------

    def event(self, world: World, event: str, why: str) -> Move:
        """Fire the row for `event`, and return the move's description and the resulting world."""
        row = self.fire(world.state, event)
        if row is None:
            wrong = f"{self.table.name} has no row for {event!r} in {world.state!r}"
            return why, world._replace(broken=wrong)
        world = rules.remember(world, self.steps[world.state], event)
        if row.target == row.source:
            if event in (OK, FAILED, LATE):
                world = world._replace(broken="a step ends or is late, and nothing follows")
            return f"{why} ({self.table.name}: {row})", world
        return f"{why}\n    {self.table.name}: {row}", self._follow(self._leave(world, row))

    def _follow(self, world: World) -> World:
        """Begin the new state's step, or in a terminal state, count and check the outcome."""
        if world.state not in self.terminal:
            return self.enter(world)
        self.outcomes[world.state] += 1
        faultless = world.faults == self.faults
        wrong = rules.end(world, restoring=self.restoring, faultless=faultless)
        return over(world)._replace(broken=world.broken or wrong or self.late_events(world.state))

    def late_events(self, end: str) -> str:
        """Return a problem if any event changes the terminal state `end`, or else ""."""
        for event in self.table.events:
            row = self.fire(end, event)
            if row is None or row.target != row.source:
                return f"{event!r} after the end changes {end!r}"
        return ""

    def _leave(self, world: World, row: Row) -> World:
        """End the step: stop waiting for its responses, and release the barrier (S3)."""
        behind = row.event not in (OK, CLAIMED) and self.action(world) == "rename"
        in_inbox = self.action(world) is None and row.event not in (OK, FAILED)
        if behind and world.folder != TRASH:
            world = rules.publishing(world)
        return world._replace(
            state=row.target,
            done=0,
            servers=tuple(left(server) for server in world.servers),
            barrier=False,
            renaming=world.renaming or behind,
            stale=OK if in_inbox and Guard.EPOCH not in self._guards else world.stale,
        )

    def enter(self, world: World) -> World:
        """Perform the actions that need no waiting, then send the next messages."""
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

    def _send(self, world: World, verb: str, targets: list[int]) -> World:
        """Return the world with the message `verb` in flight to the servers in `targets`."""
        servers = list(world.servers)
        for number in targets:
            reply = servers[number].reply or ASKED
            servers[number] = servers[number].sent(verb)._replace(reply=reply)
        world = world._replace(servers=tuple(servers))
        return rules.activating(world) if verb == "activate" else world

    def _targets(self, world: World, verb: str, whom: str) -> list[int]:
        """Return the indexes of the servers in the group `whom` that get this message."""
        if verb == "check" and rules.LOSS_KNOWN in world.facts:
            return []  # a hold is already known to be lost, so the check is skipped
        return [
            number
            for number, server in enumerate(world.servers)
            if server.callee in RANKS[whom] and (server.told or verb not in RELEASES)
        ]

    def finish(self, world: World) -> World:
        """Mark the current action as done, and begin the next."""
        action = self.action(world)
        assert action is not None, "a step that has ended finishes nothing"
        if action in world.facts and action not in REPEATED:
            return world._replace(broken=f"{action!r} was done twice in one attempt")
        return self.enter(world._replace(done=world.done + 1, facts=world.facts | {action}))

    def perform(self, world: World, action: str) -> World:
        """Apply an action that the controller performs itself, without messages."""
        verb, _, whom = action.partition(" ")
        if action == "start renewal" and world.renewal == ON:
            return world._replace(broken="H3: two renewals run at once")
        if verb == "tell":
            servers = (
                server._replace(told=server.told or server.callee == (whom == "callees"))
                for server in world.servers
            )
            return world._replace(servers=tuple(servers))
        if action in ("cut", "load controller"):
            return rules.one_instant(world, staged=self.restoring)
        if action in ("begin block", "end block"):
            return rules.beginning_block(world) if verb == "begin" else rules.ending_block(world)
        if action == "claim":
            claimed = world.folder in (UNPUBLISHED, SEALED)
            return rules.claiming(world)._replace(folder=TRASH if claimed else world.folder)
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

    def rename(self, world: World, *, left_behind: bool = False) -> World:
        """Publish the snapshot. `left_behind` means that the rename outlived its step."""
        if left_behind:  # the rules were checked when the rename was left running
            folder = TRASH if world.folder == TRASH else PUBLISHED
            return world._replace(renaming=False, folder=folder)
        return rules.publishing(world)._replace(folder=PUBLISHED)


def left(server: Server) -> Server:
    """Return the server as it is once the controller has stopped waiting for its response.

    Pending hold checks are dropped, because they change nothing on a server.
    """
    box = tuple(message for message in server.box if message != "check")
    return server._replace(reply="", box=box)
