"""A finished run as one line of JSON (docs/histories.md has the format)."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from quiesce.participants.data_plane.participant import Row
from quiesce.participants.histories.history import NO_JOURNAL, History
from quiesce.participants.replay.records import journal_of, record_of
from quiesce.participants.replay.texts import Patcher
from quiesce.storage.format import jsontext

VERSION = 1
PROMPT = "prompt_token_ids"  # each call's repeats the one before, so it is kept as a patch
# How `line_of` begins a line: looking for a rollout needs no more of it.
_HEAD = re.compile(
    rb'\{"version":%d,"rollout_id":"([\w.-]+)","incarnation":(\d{1,18}),"run":(\d{1,18}),' % VERSION
)


class Head(NamedTuple):
    """Which run a line is of."""

    rollout_id: str
    incarnation: int
    run: int


class _Row(msgspec.Struct):
    key: str
    columns: dict[str, Any]
    prompt: tuple[int | str, ...]


class _Line(msgspec.Struct):
    rollout_id: str
    run: int
    prompt: int | None
    error: str | None
    result: Any
    journal: dict[str, Any] | None
    rows: list[_Row]


def line_of(history: History, incarnation: int) -> bytes:
    """Raises TypeError or ValueError for a value that JSON has no form for."""
    record = {
        "version": VERSION,
        **Head(history.rollout_id, incarnation, history.run)._asdict(),
        "prompt": history.prompt,
        "error": history.error,
        "result": history.result,
        "journal": None if history.journal == NO_JOURNAL else record_of(history.journal),
        "rows": list(_packed(history.rows)),
    }
    return json.dumps(record, separators=(",", ":")).encode() + b"\n"


def head_of(line: bytes) -> Head:
    """Raises ValueError."""
    if found := _HEAD.match(line):
        return Head(found[1].decode(), int(found[2]), int(found[3]))
    record = _record(line)
    return msgspec.convert([record.get(name) for name in Head._fields], Head)


def history_of(line: bytes, *, with_rows: bool) -> History:
    """Raises ValueError."""
    record = _record(line)
    kept = msgspec.convert(record if with_rows else record | {"rows": []}, _Line)
    return History(
        rollout_id=kept.rollout_id, run=kept.run, prompt=kept.prompt, finished=True,
        journal=NO_JOURNAL if kept.journal is None else journal_of(kept.journal),
        result=kept.result, error=kept.error, rows=dict(_unpacked(kept.rows)),
    )  # fmt: skip


def _record(line: bytes) -> dict[str, Any]:
    record = jsontext.loads(line)
    if not isinstance(record, dict) or "version" not in record:
        raise ValueError("not a kept rollout")
    if record["version"] != VERSION:
        said = f"{record['version']!r:.20}"
        raise ValueError(
            f"it has version {said}, and this release reads {VERSION}: upgrade quiesce"
        )
    return record


def _packed(rows: Mapping[str, Row]) -> Iterator[dict[str, Any]]:
    prompts = Patcher()
    for number, (key, row) in enumerate(rows.items(), start=1):
        columns = {name: value for name, value in row.items() if name != PROMPT}
        # Several times as fast as `json`, and the trainer's threads wait meanwhile.
        ids = msgspec.json.encode(row[PROMPT]).decode() if PROMPT in row else ""
        yield {"key": key, "columns": columns, "prompt": prompts.patch(number, ids) if ids else ()}


def _unpacked(rows: list[_Row]) -> Iterator[tuple[str, Row]]:
    prompts = Patcher()
    for number, row in enumerate(rows, start=1):
        if row.prompt:
            row.columns[PROMPT] = msgspec.json.decode(prompts.text(number, row.prompt))
        yield row.key, row.columns
