"""What tells one data set from another, without reading all of it (R11)."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from quiesce.fsm.ports.logs import logger
from quiesce.participants.controller.training_rows import digest
from quiesce.participants.gym.protocol.values import to_builtins

_log = logger("quiesce.controller")
SAMPLE_ROWS = 100  # snapshots hold digests of these rows: another number would refuse them all


def column_digests(rows: Sequence[Any]) -> dict[str, str]:
    """By column, a digest of rows that are spread evenly from the first to the last.

    They are read twice: a column that is drawn anew with each reading says nothing of the data set.
    """
    sample = sorted({n * (len(rows) - 1) // (SAMPLE_ROWS - 1) for n in range(SAMPLE_ROWS)})
    try:
        first, second = _digests(rows, sample), _digests(rows, sample)
    except Exception as error:  # noqa: BLE001  a row that cannot be read costs only its own group
        _log.warning(
            "a row of the data set cannot be read (%r), so a restore knows the data set only by "
            "its length: give it a name, ListLoader(..., name=...)",
            error,
        )
        return {}
    return dict(sorted(first.items() & second.items()))


def changed_columns(saved: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Empty where columns were only added, or only taken away."""
    lost, gained = saved.items() - now.items(), now.items() - saved.items()
    return sorted({column for column, _ in lost | gained}) if lost and gained else []


def _digests(rows: Sequence[Any], sample: Sequence[int]) -> dict[str, str]:
    cells = defaultdict[str, dict[int, str]](dict)
    for index in sample:
        # What has no JSON counts as missing: its `repr` may differ from process to process.
        text = json.dumps(to_builtins(rows[index]), skipkeys=True, default=lambda _: None)
        row = json.loads(text, parse_constant=lambda _: None)
        for column, value in row.items() if isinstance(row, dict) else [("", row)]:
            if value is not None:
                cells[column][index] = digest(value)
    return {column: digest(of_rows) for column, of_rows in cells.items()}
