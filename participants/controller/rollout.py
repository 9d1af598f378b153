"""A rollout's entry in the ledger."""

from __future__ import annotations

from typing import Literal

from attrs import evolve, frozen

State = Literal["reserved", "dispatched", "sealed", "claimed", "trained", "dropped"]
UNFINISHED: tuple[State, ...] = ("reserved", "dispatched")
HELD: tuple[State, ...] = ("sealed", "claimed")
OVER: tuple[State, ...] = ("trained", "dropped")
Expect = Literal["fresh", "continuation", "finished", "recovery"]
# The `reason` of a rollout that was masked after an outage, and the column that marks its row.
MASKED = "masked"


@frozen(kw_only=True)
class LedgerEntry:
    """The ledger entry of one rollout in a group.

    Attributes:
        generation: Its index in the group.
        state: "reserved" until the current run is sent, and "sealed" once its row is stored.
        attempt_index: The number of its current run.
        lineage: The number of the run in which its current history began.
        expect: The state that its `/run` request expects to find on the server (R7).
        expect_call: The model call after which that request expects to continue.
        start_overs: How many times its history was discarded, as counted towards the limit.
        row_key: The key of its training row, while that row is in the data plane.
        ack_owed: Whether its result still has to be acknowledged to Gym.
        rows: The keys of the capture rows that still have to be cleared.
    """

    rollout_id: str
    group: str
    generation: int
    prompt: int
    server: str
    state: State = "reserved"
    attempt_index: int = 0
    lineage: int = 0
    expect: Expect = "fresh"
    expect_call: str | None = None
    start_overs: int = 0
    reason: str = ""
    row_key: str = ""
    row_digest: str = ""
    result_digest: str = ""
    ack_owed: bool = False
    rows: tuple[str, ...] = ()

    @property
    def unfinished(self) -> bool:
        """Whether it is waiting to be sent or is running."""
        return self.state in UNFINISHED

    @property
    def begins_anew(self) -> bool:
        """Whether the current run is not sent yet and has no history to continue from."""
        return self.state == "reserved" and self.expect == "fresh"

    @property
    def held(self) -> bool:
        """Whether its training row must stay in the data plane."""
        return self.state in HELD

    @property
    def over(self) -> bool:
        """Whether it has been trained on or dropped."""
        return self.state in OVER

    @property
    def settled(self) -> bool:
        """Whether it is over, with nothing left to acknowledge or clear."""
        return self.over and not (self.ack_owed or self.row_key or self.rows)

    def next_run(self, expect: Expect, call: str | None = None) -> LedgerEntry:
        """Return the entry for the next, unsent run, without the current run's result."""
        return evolve(
            self,
            state="reserved",
            attempt_index=self.attempt_index + 1,
            expect=expect,
            expect_call=call,
            row_key="",
            row_digest="",
            result_digest="",
            ack_owed=False,
            rows=(),
        )

    def anew(self, reason: str, *, counted: bool = True) -> LedgerEntry:
        """Return the entry for a next run that starts from the prompt.

        Args:
            reason: Why it starts over.
            counted: Whether to add one to `start_overs`.
        """
        run, start_overs = self.attempt_index + 1, self.start_overs + counted
        return evolve(self.next_run("fresh"), lineage=run, reason=reason, start_overs=start_overs)
