"""Writes a rollout's tokens as records of ledger.jsonl, and reads them back.

Each record has a name under the key `tokens`. The record "index" describes the rollout's arrays.
The others are blocks of those arrays, so that a save writes only the blocks that have changed.
"""

from __future__ import annotations

import base64
import sys
from array import array
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
from attrs import frozen

from quiesce.participants.data_plane.tokens import TOKEN_TYPE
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


@frozen
class _SavedTurn:
    row: str
    memo: str
    length: int


@frozen
class _TokenIndex:
    progress: list[_SavedProgress]
    turns: list[_SavedTurn]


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
        records = {f"{rollout_id}/{name}": data for name, data in _split(tokens)} if tokens else {}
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


def _split(tokens: RolloutTokens) -> Iterator[tuple[str, bytes | _TokenIndex]]:
    """Yield the name and the data of each record."""
    index = _TokenIndex([], [])
    for call, progress in tokens.progress.items():
        saved = _SavedProgress(
            call, progress.digest, progress.incarnation, progress.min_version, progress.spans,
            progress.finish_reason, progress.details, progress.is_regenerated,
        )  # fmt: skip
        index.progress.append(saved)
        yield from _blocks(f"ids.{call}", progress.ids)
        yield from _blocks(f"logprobs.{call}", progress.logprobs)
    for position, (row, turn) in enumerate(tokens.turns.items()):
        index.turns.append(_SavedTurn(row, turn.memo, len(turn.ids)))
        yield from _blocks(f"turn.{position}", turn.ids)
    yield INDEX, index


def _blocks(name: str, values: array[Any]) -> Iterator[tuple[str, bytes]]:
    for start in range(0, len(values), BLOCK_ITEMS):
        yield f"{name}.{start}", _little_endian(values[start : start + BLOCK_ITEMS]).tobytes()


def _little_endian(values: array[Any]) -> array[Any]:
    """Convert an array in place, to or from the byte order of snapshots."""
    if sys.byteorder == "big":
        values.byteswap()
    return values


def read_tokens(rollout_id: str, records: Mapping[str, Any]) -> RolloutTokens:
    """Rebuild a rollout's tokens from the data of its records, by name. Raises ValueError."""
    tokens = RolloutTokens()
    try:
        index = msgspec.convert(records.get(INDEX), _TokenIndex)
        for saved in index.progress:
            if any(count < 0 for _, count in saved.spans):
                raise ValueError("a span has a negative length")
            length = sum(count for _, count in saved.spans)
            tokens.progress[saved.call] = CallProgress(
                saved.digest, saved.incarnation, saved.min_version, saved.spans,
                saved.finish_reason, saved.details, is_regenerated=saved.is_regenerated,
                ids=_joined(records, f"ids.{saved.call}", TOKEN_TYPE, length),
                logprobs=_joined(records, f"logprobs.{saved.call}", "d", length),
            )  # fmt: skip
        for position, turn in enumerate(index.turns):
            ids = _joined(records, f"turn.{position}", TOKEN_TYPE, turn.length)
            tokens.turns[turn.row] = PreviousTurn(ids, turn.memo)
    except (ValueError, TypeError) as error:
        raise ValueError(f"ledger.jsonl has invalid tokens for {rollout_id}: {error}") from None
    return tokens


def _joined(records: Mapping[str, Any], name: str, typecode: str, length: int) -> array[Any]:
    """Join the blocks of an array. Raises ValueError unless it has `length` items."""
    values = array(typecode)
    while block := base64.b64decode(records.get(f"{name}.{len(values)}", ""), validate=True):
        values.frombytes(block)
    if len(values) != length:
        raise ValueError(f"{name} has {len(values)} items instead of {length}")
    return _little_endian(values)
