"""The lines in which a job's row log has a rollout's tokens, as a session of the policy (F14.14).

A line has the records of `token_records`, without the tokens that the lines before it have.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import msgspec
from attrs import frozen

from quiesce.participants.data_plane.log_lines import JOURNAL, json_line
from quiesce.participants.gym.protocol.log_keys import session_key
from quiesce.participants.gym.saved.token_progress import RolloutTokens
from quiesce.participants.gym.saved.token_records import Recorded, read_tokens, records_of
from quiesce.storage.parts.shared_log import id_of

SERVICE = "policy"
# A chain that is this many times larger than its tokens is replaced, which frees its lines. That
# adds at most half to what is written.
MAX_CHAIN_RATIO = 4


@frozen
class _Line:
    rollout_id: str
    lineage: int
    number: int  # It counts from 0 in each chain.
    records: Mapping[str, Any]


@frozen
class LoggedTokens:
    """What the log has of the history that began in the run `lineage`."""

    lineage: int
    tokens: RolloutTokens


def _encode(line: _Line, bases: list[str]) -> bytes:
    key = session_key(line.rollout_id, line.lineage, SERVICE)
    return json_line(JOURNAL, key, msgspec.json.encode(line), bases)


class TokenChain:
    """Encodes one history's tokens as lines, each with what is new since the last."""

    def __init__(self, rollout_id: str, lineage: int) -> None:
        self._rollout_id = rollout_id
        self._lineage = lineage
        self._recorded: Recorded | None = None
        self._last_id = ""
        self._line_count = 0
        self._size_bytes = 0

    def next_line(self, tokens: RolloutTokens) -> bytes:
        """Return the next line, which the caller must append."""
        if 0 < self._size_bytes <= MAX_CHAIN_RATIO * _size_bytes(tokens):
            records = dict(records_of(tokens, self._recorded))
            content = _Line(self._rollout_id, self._lineage, self._line_count, records)
            line = _encode(content, [self._last_id])
        else:
            line = _encode(_Line(self._rollout_id, self._lineage, 0, dict(records_of(tokens))), [])
            self._line_count = 0
            self._size_bytes = 0
        self._recorded = Recorded.of(tokens)
        self._last_id = id_of(line)
        self._line_count += 1
        self._size_bytes += len(line)
        return line


def _size_bytes(tokens: RolloutTokens) -> int:
    arrays: list[Any] = [turn.ids for turn in tokens.turns.values()]
    for progress in tokens.progress.values():
        arrays += progress.ids, progress.logprobs
    return sum(len(values) * values.itemsize for values in arrays)


def read_lines(text: str) -> dict[str, LoggedTokens]:
    """Return each rollout's tokens from the JSON of its lines, in any order. Raises ValueError."""
    chains = defaultdict[str, list[_Line]](list)
    for line in msgspec.json.Decoder(_Line).decode_lines(text):
        chains[line.rollout_id].append(line)
    found = {}
    for rollout_id, lines in chains.items():
        lines.sort(key=lambda line: line.number)
        lineage = lines[0].lineage
        tokens = None
        for number, line in enumerate(lines):
            if (line.lineage, line.number) != (lineage, number):
                raise ValueError(f"line {number} of the tokens of {rollout_id} is missing")
            tokens = read_tokens(rollout_id, line.records, tokens)
            found[rollout_id] = LoggedTokens(lineage, tokens)
    return found
