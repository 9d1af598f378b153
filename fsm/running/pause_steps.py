"""The steps of the PAUSE table, and the handle that the trainer's block gets (specs/pause.md)."""

from __future__ import annotations

from functools import partial

from quiesce.fsm.ports.outcome import Cause, Paused
from quiesce.fsm.ports.participant import Generations, Participant, Pause
from quiesce.fsm.ports.store import Fence
from quiesce.fsm.running.operation import HookFailed, Operation, gather_all, with_hard_timeout
from quiesce.fsm.running.operation_steps import EngineContext
from quiesce.fsm.running.save_steps import SaveSteps
from quiesce.fsm.tables.pause import PAUSE
from quiesce.util.logs import logger

log = logger("quiesce.engine")

MAX_LABEL_CHARS = 100  # characters; the reason is sent in every message to a server


class PauseSteps(SaveSteps, tables=[PAUSE]):
    """The steps of `Engine.paused`, which pauses rollouts like a save but writes nothing.

    Attributes:
        lost: The cause of the first lost hold, if any.
    """

    def __init__(
        self,
        engine_context: EngineContext,
        operation: Operation,
        why: str,
        generations: Generations,
    ) -> None:
        super().__init__(engine_context, operation, None)
        self.why, self.generations = why, generations
        self.policy_version: int | None = None
        self.lost: Cause | None = None
        self.renewal.continue_after_loss = True  # keep the other holds if one is lost (U3)

    def hook_context(self, participant: Participant) -> Pause:
        """Return the context to pass to this participant's hooks."""
        return Pause(
            participant.name,
            self.operation,
            None,
            "calls" if self.generations == "finish" else "none",
            self.engine_context.config.straggler,
            self.anchor,
            why=self.why,
            generations=self.generations,
            policy_version=self.policy_version,
            waits_for_tools=self.engine_context.config.drain == "calls",
        )

    async def hold(self) -> None:
        """Wait until the trainer's `paused` block has ended."""
        await self.let_go.wait()

    async def confirm(self) -> None:
        """Check that all participants stayed paused until the trainer's block ended.

        A block that stalled the event loop also stalled the renewals of their leases (U4).
        """
        if self.lost is None:
            await self.renewal.check()

    async def new_weights(self, policy_version: int) -> None:
        """Call every participant's `new_weights` hook, and raise the first error.

        The state machine does not run this method. The trainer triggers it from inside its `paused`
        block.
        """
        self.policy_version, operation = policy_version, self.operation
        self.anchor = self.engine_context.anchor()
        calls = gather_all(map(self.calling("new_weights"), operation.participants.values()))

        def too_late() -> TimeoutError:
            return TimeoutError(f"set_policy_version({policy_version}) {operation.waited_for()}")

        try:
            left_behind = partial(operation.left_behind, "new_weights")
            await with_hard_timeout(calls, operation.lease_s, left_behind, too_late)
        except HookFailed as failed:
            raise failed.__cause__ or failed from None

    def _hold_lost(self, cause: Cause) -> None:
        """Record, log and report the first participant that stops being paused too early."""
        if self.lost is None:
            self.lost = cause
            log.warning(
                "%s could not keep all participants paused: %s. Rollouts may be running "
                "during the paused() block",
                self.operation.label,
                cause.detail,
            )
            super()._hold_lost(cause)


class ActivePause:
    """The pause that `Engine.paused` yields.

    Attributes:
        outcome: How the pause ended, or None until the block has ended.
    """

    def __init__(self, pausing: PauseSteps) -> None:
        self._pausing = pausing
        self.outcome: Paused | None = None

    @property
    def fence(self) -> Fence:
        """The fencing token that identifies this pause to the servers."""
        return self._pausing.operation.fence

    @property
    def lost(self) -> Cause | None:
        """Why a participant did not stay paused, or None if none is known to have resumed.

        The other participants stay paused.
        """
        return self._pausing.lost if self.outcome is None else self.outcome.lost

    async def set_policy_version(self, version: int) -> None:
        """Label the model calls that begin from now on with this version of the weights.

        Every policy server is told, even if one has resumed before the pause ended. The call is
        safe to repeat (U8).

        Raises:
            Refused: Some servers did not confirm. The message names them.
            TimeoutError: It took longer than `lease_s`.
            ValueError: `version` is not an int of at least 0, or the pause has ended.
        """
        if type(version) is not int or not 0 <= version < 1 << 63:
            raise ValueError(f"the policy version must be an int >= 0, not {version!r:.80}")
        if self._pausing.let_go.is_set():
            raise ValueError(
                "cannot set the policy version, because this pause has ended. Call "
                "set_policy_version() inside the paused() block"
            )
        await self._pausing.new_weights(version)

    async def forget_policy_version(self) -> None:
        """Label later model calls with version -1 (unknown), as after a failed weight update.

        Raises:
            Refused: A policy server did not confirm.
            TimeoutError: The policy servers did not answer within `lease_s`.
        """
        if not self._pausing.let_go.is_set():
            await self._pausing.new_weights(-1)


def check_pause_label(why: object) -> None:
    """Raise ValueError unless a pause's label is one short, printable line."""
    if not (isinstance(why, str) and 0 < len(why) <= MAX_LABEL_CHARS and why.isprintable()):
        raise ValueError(
            f"paused() takes its reason as one line of at most {MAX_LABEL_CHARS} characters, such "
            f"as 'weights', not {why!r:.80}"
        )
