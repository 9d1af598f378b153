"""Notices when a job's `trained_models` do not fit the models that its agent calls (W78)."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable

from quiesce.fsm.ports.logs import logger
from quiesce.jobs.errors import JobError
from quiesce.participants.data_plane.plane import Row
from quiesce.storage.journal.trained_models import TrainedModels, matches

log = logger("quiesce.job")


class ModelCheck:
    """Compares the names of the trained models with the rows of finished rollouts."""

    def __init__(self, trained: TrainedModels) -> None:
        self.trained = trained
        self._unused = list(trained.names)
        self._others: set[str] = set()
        self._has_turns = False

    def add(self, rows: Iterable[Row]) -> None:
        for row in rows if self._unused else ():
            self._has_turns |= bool(row.get("turns"))
            self._others |= _models(row, "other_models")
            for model in _models(row, "model"):
                self._unused = [name for name in self._unused if not matches(model, name)]

    def warn_of_unused(self) -> None:
        """Warn once if a name has had no call although other models have."""
        if self._unused and self._others:
            log.warning("%s", describe_mismatch(self._unused, self._others))
            self._unused = []

    def check_step(self, rows: Iterable[Row]) -> None:
        """Raise JobError if all calls so far have gone to models that are not trained."""
        self.add(rows)
        if self._others and not (self._has_turns or any(map(self.trained.includes, self._others))):
            raise JobError(describe_mismatch(self._unused, self._others))
        self.warn_of_unused()

    def is_outdated(self, row: Row) -> bool:
        """Return whether a row has the tokens of an untrained model, or lacks a trained one's."""
        lacks_turns = any(map(self.trained.includes, _models(row, "other_models")))
        return lacks_turns or not all(map(self.trained.includes, _models(row, "model")))


def describe_mismatch(unused: Collection[str], called: Collection[str]) -> str:
    return (
        f"No finished rollout has called the trained models {sorted(unused)}. The calls to "
        f"{sorted(set(called))} do not count as turns. Check the names in trained_models "
        "or --trained-model."
    )


def _models(row: Row, column: str) -> set[str]:
    return set(json.loads(row.get(column, "[]")))
