"""A model of one rollout's data across saves, crashes and restores.

The rollout makes two model calls with a tool call between them. The model tracks its journal, token
rows, ledger entry, acknowledgement and training row, and checks that nothing is lost and nothing
happens twice.

The model in `protocol.py` proves that a published snapshot describes one instant, so a save is a
single move here.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

CALLS = ("call-1", "tool", "call-2")
TOOL = "tool"
NO_ROW, BUFFERED, USED, CLEARED = "", "buffered", "used", "cleared"
ALL_DOWN, TRAINER_DOWN, UP = "all down", "trainer down", "up"


class RolloutGuard(enum.Enum):
    """The safeguards that keep the data intact. A test disables each of them in turn."""

    BOUNDARY = "a session whose call is running is saved as it was before the call (H24)"
    SAVED_ANSWER = "a session that is a call ahead of its journal is saved with the answer (H24)"
    FITS = "a rollout whose session differs from the expected one is left out (S13)"
    REQUEST_ID = "a repeated tool call gets the recorded answer"
    NAMED_CALL = "a repeated model call gets the recorded answer"
    ROW_FIRST = "the token row is written before the reply goes out"
    ONE_MUTATION = "training row, seal and pending acknowledgement are one mutation"
    ACK_AFTER_SEAL = "a result is acknowledged only once it is sealed"
    REPLACED = "activation replaces a session with its recorded answers (R4)"
    STALE_RUN = "a call of a closed run is refused (R3)"
    OUTLIVED = "a closed run's unfinished call does not affect the restored session (H8)"
    ANCHOR = "a row used by a step that the anchor lacks comes back as buffered (R6)"
    OF_THE_CUT = "a snapshot belongs to the checkpoint that is current at its cut (R6)"
    CHOICE = "after going back, the next restore finds the chosen snapshot (R9)"
    ASIDE = "a training row of the abandoned line does not reach the new one (R9)"
    LATE_ACK = "an acknowledgement from an abandoned line drops no result (R9)"


class Data(NamedTuple):
    """Everything that a snapshot holds.

    Tokens are modelled as (call, sample) pairs, and each call to the model server resamples.

    Attributes:
        journal: The responses that the agent recorded.
        result: Whether the agent server has a result, which it retains until it is acknowledged.
        replies: The policy server's recorded responses.
        rows: The token rows in the data plane.
        effects: How often the tool has changed the session.
        tool_answered: Whether the session has recorded the tool's response.
        session_lost: The session was lost with its server, but the journal still depends on it.
    """

    journal: tuple[tuple[str, int], ...] = ()
    result: bool = False
    replies: frozenset[tuple[str, int]] = frozenset()
    rows: frozenset[tuple[str, int]] = frozenset()
    effects: int = 0
    tool_answered: bool = False
    session_lost: bool = False
    sealed: bool = False
    owed: bool = False
    row: str = NO_ROW
    trained: int = 0


class RolloutWorld(NamedTuple):
    """The live data, the snapshots, and the messages in flight.

    Attributes:
        request: The call in flight.
        response: Its response, if that is in flight.
        checkpoint: How often the trainer's durable weights have trained on the row.
        late: A tool call of a closed run may still arrive or be running.
        older: The snapshot before `saved`.
        chosen: The snapshot that the trainer went back to. A restore must find it until the next
            one is published.
        late_ack: An acknowledgement from the abandoned line may still arrive.
        is_tool_running: The tool has changed its session, and has yet to answer.
    """

    data: Data
    faults: int
    up: str = UP
    saved: Data | None = None
    request: str = ""
    response: tuple[str, int] | None = None
    samples: int = 0
    checkpoint: int = 0
    late: bool = False
    older: Data | None = None
    chosen: Data | None = None
    late_ack: bool = False
    is_tool_running: bool = False


Move = tuple[str, RolloutWorld]
ALL_ROLLOUT_GUARDS = frozenset(RolloutGuard)


class RolloutModel:
    """Models one rollout. A fault is a crash or a lost response."""

    name, participants = "one rollout", 1

    def __init__(self, faults: int, guards: frozenset[RolloutGuard] = ALL_ROLLOUT_GUARDS) -> None:
        self.faults, self._guards = faults, guards
        self.outcomes = Counter[str]()

    def start(self) -> RolloutWorld:
        """Return the initial state, before the rollout's first call."""
        return RolloutWorld(Data(), self.faults)

    def canonical(self, world: RolloutWorld) -> RolloutWorld:
        """Return the world unchanged, since this model has no symmetric states."""
        return world

    def ended(self, world: RolloutWorld) -> bool:
        """Return whether the rollout was trained on once, checkpointed and cleaned up."""
        data = world.data
        done = data.sealed and not data.owed and not data.result
        quiet = not world.late and not world.late_ack
        return world.up == UP and done and world.checkpoint == data.trained == 1 and quiet

    def problem(self, world: RolloutWorld) -> str:
        """Return what was lost or done twice in this state, or ""."""
        data = world.data
        if data.effects > 1:
            return "the tool's effect happened twice"
        if len(data.replies) > len({call for call, _ in data.replies}):
            return "a model call was sampled twice"
        if world.chosen is not None and world.chosen != world.saved:
            return "the next restore does not find the snapshot that the trainer went back to"
        if world.saved is not None and _is_torn(world.saved):
            return "a published snapshot cannot be restored"
        if (TOOL, 0) in data.journal and not data.effects and not data.session_lost:
            return "the tool's effect is lost"
        if data.effects and (TOOL, 0) not in data.journal and not _effect_is_accounted_for(world):
            return "the tool's effect is not recorded"
        return "" if world.up != UP else _trainer_problem(data)

    def moves(self, world: RolloutWorld) -> Iterator[Move]:
        """Yield every possible next move, as its description and the resulting state."""
        if world.up != ALL_DOWN:
            yield from self._agent_moves(world)
        if world.up == UP:
            yield from self._controller(world)
            yield from self._trainer_moves(world)
            yield from self._tool_server(world)
            yield from self._save(world)
        else:
            yield "restore", self._restore(world)
        if world.late:
            yield "a tool call of the closed run arrives", self._late(world, RolloutGuard.STALE_RUN)
            yield "a tool call of the closed run ends", self._late(world, RolloutGuard.OUTLIVED)
        if world.late_ack:
            yield "an acknowledgement from the abandoned line arrives", self._late_ack(world)
        if world.up == UP and world.older is not None and world.faults:
            yield "the trainer goes back on purpose", self._go_back(world, world.older)
        if world.faults and world.up != ALL_DOWN:
            yield "everything crashes", _crash(world, ALL_DOWN)
        if world.faults and world.up == UP:
            yield "the trainer crashes, and the servers keep running", _crash(world, TRAINER_DOWN)

    # -- Gym -----------------------------------------------------------------------------------

    def _agent_moves(self, world: RolloutWorld) -> Iterator[Move]:
        """Yield the next moves of the agent's call: sent, served, recorded, or its reply lost."""
        data = world.data
        done = len(data.journal)
        if world.response is not None:
            journal = (*data.journal, world.response)
            recorded = data._replace(journal=journal, result=len(journal) == len(CALLS))
            yield (
                f"the agent records {world.request}",
                world._replace(data=recorded, request="", response=None),
            )
            if world.faults:
                yield (
                    f"the reply of {world.request} is lost, and the client retries",
                    world._replace(response=None, faults=world.faults - 1),
                )
        elif world.is_tool_running:
            answered = data._replace(tool_answered=True)
            yield (
                "the tool answers",
                world._replace(data=answered, response=(TOOL, 0), is_tool_running=False),
            )
        elif world.request == TOOL and self._tool(world) == world:
            yield "the tool repeats its answer", world._replace(response=(TOOL, 0))
        elif world.request == TOOL:
            changed = data._replace(effects=data.effects + 1)
            yield "the tool runs", world._replace(data=changed, is_tool_running=True)
        elif world.request:
            yield f"the policy server answers {world.request}", self._model(world)
        elif done < len(CALLS):
            yield f"the agent sends {CALLS[done]}", world._replace(request=CALLS[done])

    def _tool(self, world: RolloutWorld) -> RolloutWorld:
        """Return the world after a tool call, which has no effect if it is a known repeat."""
        data = world.data
        if data.tool_answered and RolloutGuard.REQUEST_ID in self._guards:
            return world
        return world._replace(data=data._replace(effects=data.effects + 1, tool_answered=True))

    def _model(self, world: RolloutWorld) -> RolloutWorld:
        """Return the world after a model call, with a recorded or a newly sampled response."""
        known = [reply for reply in world.data.replies if reply[0] == world.request]
        if known and RolloutGuard.NAMED_CALL in self._guards:
            return world._replace(response=known[0])
        reply, data = (world.request, world.samples), world.data
        rows = data.rows | {reply} if RolloutGuard.ROW_FIRST in self._guards else data.rows
        data = data._replace(replies=data.replies | {reply}, rows=rows)
        return world._replace(data=data, response=reply, samples=world.samples + 1)

    # -- controller and trainer ----------------------------------------------------------------

    def _controller(self, world: RolloutWorld) -> Iterator[Move]:
        """Yield the moves that turn a result into a training row, and acknowledge it."""
        data = world.data
        if data.result and not data.sealed:
            sealed = data._replace(sealed=True, owed=True, row=BUFFERED, rows=frozenset())
            if RolloutGuard.ONE_MUTATION not in self._guards:
                sealed = sealed._replace(row=NO_ROW)
            yield "the controller seals the result", world._replace(data=sealed)
            if RolloutGuard.ACK_AFTER_SEAL not in self._guards:
                yield "the result is acknowledged", world._replace(data=data._replace(result=False))
        if data.owed and data.result:
            yield (
                "the agent drops the acknowledged result",
                world._replace(data=data._replace(result=False)),
            )
        elif data.owed:
            yield "the acknowledgement is confirmed", world._replace(data=data._replace(owed=False))

    def _trainer_moves(self, world: RolloutWorld) -> Iterator[Move]:
        """Yield the trainer's next move: training on the rollout's row, or writing a checkpoint."""
        data = world.data
        if data.row == BUFFERED:
            used = data._replace(row=USED, trained=data.trained + 1)
            yield "a step trains on the row", world._replace(data=used)
        if data.row == USED:
            cleared = data._replace(row=CLEARED)
            yield (
                "the weights are checkpointed",
                world._replace(data=cleared, checkpoint=data.trained),
            )

    def _tool_server(self, world: RolloutWorld) -> Iterator[Move]:
        """Yield a restart of the tool server after the rollout's only call to it."""
        data = world.data
        if world.faults and data.effects and _is_unfinished(data):
            restarted = data._replace(effects=0, tool_answered=False, session_lost=True)
            after = world._replace(data=restarted, faults=world.faults - 1)
            yield "the tool server restarts", after

    # -- save, crash, restore ------------------------------------------------------------------

    def _save(self, world: RolloutWorld) -> Iterator[Move]:
        """Yield the move that takes a snapshot, unless it would equal the previous one.

        It may come at any moment. If the agent has not recorded a call's response, a restore
        repeats the call with the same id. A rollout that has lost its tool session is left out and
        starts over (S13). The snapshot belongs to the trainer's latest checkpoint, even one written
        after the save began.
        """
        data = world.data
        if world.is_tool_running and RolloutGuard.BOUNDARY in self._guards:
            data = data._replace(effects=data.effects - 1)
        if RolloutGuard.SAVED_ANSWER not in self._guards:
            data = data._replace(tool_answered=False)
        if _is_torn(data) and RolloutGuard.FITS in self._guards:
            saved, outcome = Data(), "saved without it"
        else:
            checkpoint = world.checkpoint if RolloutGuard.OF_THE_CUT in self._guards else 0
            saved, outcome = data._replace(trained=checkpoint), "saved"
        if saved != world.saved:
            self.outcomes[outcome] += 1
            older = world.saved if world.faults else None  # going back costs a fault
            yield f"a snapshot is {outcome}", world._replace(saved=saved, older=older, chosen=None)

    def _restore(self, world: RolloutWorld) -> RolloutWorld:
        """Return the model state after a restore from the snapshot, or from nothing without one.

        The rollout gets its next run, on servers that may have survived.
        """
        data = world.saved or Data()
        if data.row == USED and not data.trained and RolloutGuard.ANCHOR in self._guards:
            data = data._replace(row=BUFFERED)
        if world.up == TRAINER_DOWN and RolloutGuard.REPLACED not in self._guards:
            data = data._replace(tool_answered=world.data.tool_answered)
        return RolloutWorld(
            data,
            world.faults,
            saved=world.saved,
            samples=world.samples,
            checkpoint=data.trained,
            chosen=world.chosen,
            late_ack=world.late_ack,
            late=world.late or (world.request == TOOL and world.response is None),
        )

    def _go_back(self, world: RolloutWorld, older: Data) -> RolloutWorld:
        """Return the model state after restoring the snapshot `older`, which uses up one fault.

        All processes survive, and still have the newer state that is being abandoned.
        """
        left = world.data
        restored = self._restore(world._replace(saved=older, up=TRAINER_DOWN))
        data = restored.data
        if RolloutGuard.ASIDE not in self._guards and left.row == BUFFERED:
            data = data._replace(row=left.row)
        return restored._replace(
            data=data,
            faults=world.faults - 1,
            saved=older if RolloutGuard.CHOICE in self._guards else world.saved,
            chosen=older,
            late_ack=left.owed and left.result,
        )

    def _late_ack(self, world: RolloutWorld) -> RolloutWorld:
        """Deliver an acknowledgement that was sent before going back to an older snapshot."""
        world = world._replace(late_ack=False)
        if RolloutGuard.LATE_ACK in self._guards:
            return world
        return world._replace(data=world.data._replace(result=False))

    def _late(self, world: RolloutWorld, guard: RolloutGuard) -> RolloutWorld:
        """Deliver a delayed tool call from a run that has already ended.

        `guard` is the safeguard that rejects the call. If it is disabled, the call takes effect.
        """
        world = world._replace(late=False)
        return world if guard in self._guards else self._tool(world)


def _is_unfinished(data: Data) -> bool:
    """Return whether the rollout has used the tool but has no result yet."""
    return (TOOL, 0) in data.journal and len(data.journal) < len(CALLS)


def _is_torn(data: Data) -> bool:
    """Return whether an unfinished rollout has lost its session (R2). A finished one needs none."""
    return data.session_lost and _is_unfinished(data)


def _effect_is_accounted_for(world: RolloutWorld) -> bool:
    """Return whether the agent's next response is the tool's, or all processes have crashed."""
    return len(world.data.journal) == CALLS.index(TOOL) or world.up == ALL_DOWN


def _crash(world: RolloutWorld, up: str) -> RolloutWorld:
    """Return the model state after a crash, which loses memory but not the disk.

    `up` is `TRAINER_DOWN` if only the trainer crashes. Otherwise all processes do.
    """
    down = world._replace(up=up, faults=world.faults - 1)
    if up == TRAINER_DOWN:
        return down
    return down._replace(data=Data(), request="", response=None, late=False, is_tool_running=False)


def _trainer_problem(data: Data) -> str:
    """Return how a token row, result or training row was lost or used twice, or ""."""
    turns = [turn for turn in data.journal if turn[0] != TOOL]
    if not data.sealed and not data.rows.issuperset(turns):
        return "a recorded turn has no token row"
    if not data.sealed and len(data.journal) == len(CALLS) and not data.result:
        return "a finished result was dropped before it was sealed"
    if data.sealed == (data.row == NO_ROW):
        return "a rollout is sealed without its training row, or has one unsealed"
    if data.trained != (data.row in (USED, CLEARED)):
        return "the training row was lost, or trained on twice"
    return ""
