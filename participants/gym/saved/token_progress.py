"""The tokens that a policy server retains for a rollout, so that its calls can continue."""

from __future__ import annotations

import math
from array import array
from collections.abc import Mapping, Sequence
from typing import Any

from attrs import define, field, frozen

from quiesce.participants.data_plane.tokens import TOKEN_TYPE

MAX_TURNS = 3  # A snapshot or a recovered run may be a few calls behind the latest one.


@frozen
class PreviousTurn:
    """A rollout's last finished call, which an append-only prompt extends.

    Attributes:
        ids: Its prompt, followed by its generated tokens. It must not be mutated.
        memo: Its `WrittenReply.memo`.
    """

    ids: array[int]
    memo: str


@define(eq=False)
class CallProgress:
    """What has been generated for one model call, by any number of requests.

    Attributes:
        digest: The digest of the request's options and of its prompt ids.
        incarnation: The trainer's start number when the first token was sampled.
        min_version: The oldest version of the weights with which a request began.
        spans: The weights version and the length of each run of tokens.
        finish_reason: "" while the generation is unfinished.
        details: As in `TokenChunk`.
        worked_s: How long the model took for these tokens.
        is_regenerated: Whether these tokens replace a sample that was lost.
    """

    digest: str
    incarnation: int
    min_version: int
    spans: tuple[tuple[int, int], ...] = ()
    finish_reason: str = ""
    details: dict[str, Any] = field(factory=dict)
    ids: array[int] = field(factory=lambda: array(TOKEN_TYPE))
    logprobs: array[float] = field(factory=lambda: array("d"))
    worked_s: float = 0.0
    is_regenerated: bool = False

    def extend(
        self, ids: Sequence[int], logprobs: Sequence[float | None], details: Mapping[str, Any]
    ) -> None:
        """Append a chunk's tokens. The caller updates `spans`."""
        numbers = [math.nan if logprob is None else logprob for logprob in logprobs]
        self.ids.fromlist(list(ids))
        self.logprobs.fromlist(numbers)
        self.details = {**self.details, **details}

    def spans_up_to(self, length: int) -> list[tuple[int, int]]:
        """Return the first `length` tokens' weights versions, as pairs of version and count."""
        spans = []
        for version, count in self.spans:
            spans.append((version, min(count, length)))
            length -= spans[-1][1]
        return spans


@define(eq=False)
class RolloutTokens:
    """The tokens of one history of one rollout.

    Attributes:
        progress: By call number, for the calls whose replies the agent may not have yet.
        turns: The latest calls that an append-only prompt can extend, by the key of their row.
        interrupted: The numbers of the calls for which a generation may have begun in vain.
    """

    progress: dict[int, CallProgress] = field(factory=dict)
    turns: dict[str, PreviousTurn] = field(factory=dict)
    interrupted: set[int] = field(factory=set)

    def __bool__(self) -> bool:
        return bool(self.progress or self.turns)

    def add_turn(self, row: str, turn: PreviousTurn) -> None:
        self.turns = dict([*self.turns.items(), (row, turn)][-MAX_TURNS:])

    def add_missing(self, earlier: RolloutTokens) -> None:
        """Add the calls and turns that only `earlier` has."""
        self.progress = earlier.progress | self.progress
        self.turns = earlier.turns | self.turns

    def forget_up_to(self, call: int) -> None:
        """Drop the progress of this call and of earlier ones, which will not be sent again."""
        self.progress = {number: self.progress[number] for number in self.progress if number > call}
