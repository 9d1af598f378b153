"""Notices when a job's `trained_models` do not fit the models that its agent calls."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable
from itertools import groupby, pairwise

from quiesce.jobs.errors import JobError
from quiesce.models.trained_models import TrainedModels, matches
from quiesce.participants.data_plane.plane import Row
from quiesce.storage.upgrade.records import known_models
from quiesce.util.logs import logger

log = logger("quiesce.job")

_VERSION = re.compile(r"\d+(?![^\W_])")  # as in "adapter-12", but not in "qwen-7b"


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
            self._others |= _other_models(row)
            for model in set(known_models(row)):
                self._unused = [name for name in self._unused if not matches(model, name)]

    def warn_of_unused(self) -> None:
        """Warn once if a name has had no call although other models have."""
        if self._unused and self._others:
            log.warning("%s", describe_mismatch(self._unused, self._others))
            self._unused = []

    def check_unambiguous(self, rows: Iterable[Row]) -> None:
        """Raise JobError if a rollout has called several models, and none is named as trained."""
        for row in () if self.trained.names else rows:
            calls = known_models(row)
            if len(models := set(calls)) > 1 and not _has_versions_of_one(calls, row):
                raise JobError(
                    f"{row['rollout']} has called the models {sorted(models)}, and all would be "
                    "trained on, even a judge or a simulated user. Name those that you train in "
                    "trained_models or --trained-model, or pass '*' for all."
                )

    def check_step(self, rows: Collection[Row]) -> None:
        """Raise JobError if it is unclear what is trained, or if no call so far is."""
        self.check_unambiguous(rows)
        self.add(rows)
        if self._others and not (self._has_turns or any(map(self.trained.includes, self._others))):
            raise JobError(describe_mismatch(self._unused, self._others))
        self.warn_of_unused()

    def is_outdated(self, row: Row) -> bool:
        """Return whether a row has the tokens of an untrained model, or lacks a trained one's."""
        lacks_turns = any(map(self.trained.includes, _other_models(row)))
        return lacks_turns or not all(map(self.trained.includes, known_models(row)))


def describe_mismatch(unused: Collection[str], called: Collection[str]) -> str:
    return (
        f"No finished rollout has called the trained models {sorted(unused)}. The calls to "
        f"{sorted(set(called))} do not count as turns. Check the names in trained_models "
        "or --trained-model."
    )


def _has_versions_of_one(calls: Iterable[str], row: Row) -> bool:
    """Return whether a rollout's models differ only in numbers that have risen with an update.

    A call that an update has held names the older model, so consecutive numbers need no new label.
    """
    names = [name for name, _ in groupby(calls)]
    labels = set(row.get("policy_version", ()))
    if len({_VERSION.sub("", name) for name in names}) > 1 or not any(labels):
        return False
    numbers = (tuple(map(int, _VERSION.findall(name))) for name in names)
    return all(
        before < after and (len(labels) > 1 or sum(after) == sum(before) + 1)
        for before, after in pairwise(numbers)
    )


def _other_models(row: Row) -> set[str]:
    return set(json.loads(row.get("other_models", "[]")))
