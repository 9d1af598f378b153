"""Fingerprints a data set from a sample of its rows (R11)."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from quiesce.fsm.ports.logs import logger
from quiesce.participants.controller.training_rows import digest
from quiesce.participants.gym.protocol.values import to_builtins

_log = logger("quiesce.controller")
# Snapshots hold digests of the sample, so changing this number would invalidate them all.
SAMPLE_ROWS = 100


def column_digests(rows: Sequence[Any]) -> dict[str, str]:
    """Return a digest of each column, over rows spread evenly from the first to the last.

    The rows are read twice. A column that differs between the reads, such as a random one, is
    omitted because it does not identify the data set.
    """
    sample = sorted({n * (len(rows) - 1) // (SAMPLE_ROWS - 1) for n in range(SAMPLE_ROWS)})
    try:
        first, second = _digests(rows, sample), _digests(rows, sample)
    except Exception as error:  # noqa: BLE001  An unreadable row should fail only its own group.
        _log.warning(
            "a row of the data set cannot be read (%r), so a restore knows the data set only by "
            "its length: give it a name, ListLoader(..., name=...)",
            error,
        )
        return {}
    return dict(sorted(first.items() & second.items()))


def changed_columns(saved: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Return the columns that differ, or none if columns were only added or only removed."""
    lost, gained = saved.items() - now.items(), now.items() - saved.items()
    return sorted({column for column, _ in lost | gained}) if lost and gained else []


def _digests(rows: Sequence[Any], sample: Sequence[int]) -> dict[str, str]:
    """Return a digest of each column, over the rows whose indexes are in `sample`."""
    cells = defaultdict[str, dict[int, str]](dict)
    for index in sample:
        # A non-JSON value counts as missing, because its `repr` may differ between processes.
        text = json.dumps(to_builtins(rows[index]), skipkeys=True, default=lambda _: None)
        row = json.loads(text, parse_constant=lambda _: None)
        for column, value in row.items() if isinstance(row, dict) else [("", row)]:
            if value is not None:
                cells[column][index] = digest(value)
    return {column: digest(of_rows) for column, of_rows in cells.items()}
