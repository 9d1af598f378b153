"""Writes a rollout's tokens as named records, for ledger.jsonl or a job's log, and reads them back.

The record "index" describes the rollout's arrays. The others are blocks of those arrays, so that a
save writes only the blocks that have changed. In the log, an array may begin with `kept` items that
earlier records have.
"""

from __future__ import annotations

import base64
import sys
from array import array
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
from attrs import frozen

from quiesce.participants.data_plane.tokens import TOKEN_BYTES, TOKEN_TYPE, shared_bytes
from quiesce.participants.gym.protocol.deltas import TrackedDict
from quiesce.participants.gym.saved.token_progress import CallProgress, PreviousTurn, RolloutTokens

INDEX = "index"
BLOCK_ITEMS = 2048


@frozen
class _SavedProgress:
    call: int
    digest: str
    incarnation: int
    min_version: int
    spans: tuple[tuple[int, int], ...]
    finish_reason: str
    details: dict[str, Any]
    is_regenerated: bool = False
    worked_s: float = 0.0
    kept: int = 0


@frozen
class _SavedTurn:
    row: str
    memo: str
    length: int
    base: str = ""  # the row of the turn that has its first `kept` ids
    kept: int = 0


@frozen
class _TokenIndex:
    progress: list[_SavedProgress]
    turns: list[_SavedTurn]


@frozen
class Recorded:
    """How much of a rollout's tokens earlier records have."""

    lengths: Mapping[CallProgress, int]
    turns: Mapping[str, PreviousTurn]

    @classmethod
    def of(cls, tokens: RolloutTokens) -> Recorded:
        lengths = {progress: len(progress.ids) for progress in tokens.progress.values()}
        return cls(lengths, dict(tokens.turns))


class TokenRecords:
    """Copies rollouts' tokens into a file's records, because generation continues during a save.

    Args:
        versions: The versions of that file's records. A copy serves as its own version.
    """

    def __init__(self, versions: TrackedDict[Any]) -> None:
        self._versions = versions
        self._keys: dict[str, set[str]] = {}  # by rollout

    def __contains__(self, key: str) -> bool:
        return key in self._keys.get(key.partition("/")[0], ())

    def put(self, rollout_id: str, tokens: RolloutTokens | None) -> None:
        """Replace what is saved of a rollout's tokens."""
        named = records_of(tokens) if tokens else ()
        records = {f"{rollout_id}/{name}": data for name, data in named}
        for key in self._keys.pop(rollout_id, set()) - records.keys():
            self._versions.drop(key)
        for key, data in records.items():
            if self._versions.entries.get(key) != data:
                self._versions.put(key, data)
        if records:
            self._keys[rollout_id] = set(records)

    def line(self, key: str) -> tuple[Any, bytes]:
        """Return a record's version and its JSON line, in which a block is base64."""
        data, (rollout_id, _, name) = self._versions.entries[key], key.partition("/")
        record = {"rollout_id": rollout_id, "tokens": name, "data": data}
        return data, msgspec.json.encode(record) + b"\n"


def records_of(
    tokens: RolloutTokens, before: Recorded | None = None
) -> Iterator[tuple[str, bytes | _TokenIndex]]:
    """Yield the name and the data of each record, without the tokens that `before` has."""
    before = before or Recorded.of(RolloutTokens())
    index = _TokenIndex([], [])
    for call, progress in tokens.progress.items():
        kept = before.lengths.get(progress, 0)
        saved = _SavedProgress(
            call, progress.digest, progress.incarnation, progress.min_version, progress.spans,
            progress.finish_reason, progress.details, progress.is_regenerated, progress.worked_s,
            kept,
        )  # fmt: skip
        index.progress.append(saved)
        yield from _blocks(f"ids.{call}", progress.ids, kept)
        yield from _blocks(f"logprobs.{call}", progress.logprobs, kept)
    known = dict(before.turns)
    for position, (row, turn) in enumerate(tokens.turns.items()):
        kept, base = _longest_prefix(row, turn, known)
        index.turns.append(_SavedTurn(row, turn.memo, len(turn.ids), base, kept))
        yield from _blocks(f"turn.{position}", turn.ids, kept)
        known[row] = turn
    yield INDEX, index


def _longest_prefix(
    row: str, turn: PreviousTurn, known: Mapping[str, PreviousTurn]
) -> tuple[int, str]:
    """Return the most leading ids that a turn shares with a known one, and that one's row."""
    if known.get(row) is turn:
        return len(turn.ids), row
    data = turn.ids.tobytes()
    sizes = [(shared_bytes(other.ids.tobytes(), data), base) for base, other in known.items()]
    size, base = max(sizes, default=(0, ""))
    return size // TOKEN_BYTES, base


def _blocks(name: str, values: array[Any], kept: int) -> Iterator[tuple[str, bytes]]:
    for start in range(kept, len(values), BLOCK_ITEMS):
        yield f"{name}.{start}", _little_endian(values[start : start + BLOCK_ITEMS]).tobytes()


def _little_endian(values: array[Any]) -> array[Any]:
    """Convert an array in place, to or from the byte order of snapshots."""
    if sys.byteorder == "big":
        values.byteswap()
    return values


def read_tokens(
    rollout_id: str, records: Mapping[str, Any], before: RolloutTokens | None = None
) -> RolloutTokens:
    """Rebuild a rollout's tokens from the data of its records, by name. Raises ValueError.

    `before` is the result for the records that these continue. Its arrays are extended in place.
    """
    before = before or RolloutTokens()
    tokens = RolloutTokens()
    try:
        index = msgspec.convert(records.get(INDEX), _TokenIndex)
        for saved in index.progress:
            if any(count < 0 for _, count in saved.spans):
                raise ValueError("a span has a negative length")
            length = sum(count for _, count in saved.spans)
            progress = CallProgress(
                saved.digest, saved.incarnation, saved.min_version, saved.spans,
                saved.finish_reason, saved.details, worked_s=saved.worked_s,
                is_regenerated=saved.is_regenerated,
            )  # fmt: skip
            if saved.kept:
                progress.ids = before.progress[saved.call].ids
                progress.logprobs = before.progress[saved.call].logprobs
            _extend(progress.ids, records, f"ids.{saved.call}", length)
            _extend(progress.logprobs, records, f"logprobs.{saved.call}", length)
            tokens.progress[saved.call] = progress
        for position, turn in enumerate(index.turns):
            ids = array(TOKEN_TYPE)
            if turn.kept:
                ids = (before.turns | tokens.turns)[turn.base].ids
                if not len(ids) == turn.kept == turn.length:  # Most lines change no turn.
                    ids = ids[: turn.kept]
            _extend(ids, records, f"turn.{position}", turn.length)
            tokens.turns[turn.row] = PreviousTurn(ids, turn.memo)
    except (ValueError, TypeError, KeyError) as error:
        raise ValueError(f"the stored tokens of {rollout_id} are invalid: {error}") from None
    return tokens


def _extend(values: array[Any], records: Mapping[str, Any], name: str, length: int) -> None:
    """Append the blocks that follow `values`. Raises ValueError unless that gives `length`."""
    while block := base64.b64decode(records.get(f"{name}.{len(values)}", ""), validate=True):
        values.extend(_little_endian(array(values.typecode, block)))
    if len(values) != length:
        raise ValueError(f"{name} has {len(values)} items instead of {length}")
