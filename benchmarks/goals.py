"""The figures and goals beyond the reference job, looked up in the measured tables."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from attrs import frozen

from benchmarks.tables import Table


@frozen
class Figure:
    """One cell: `column` of the row that matches `where`, in a table of this `kind`.

    Attributes:
        where: Values that the row, or its table's setup, must have.
        per_rollout_of: Selects a second row. The figure is then the ratio of the two rows' values
            per rollout.
    """

    kind: str
    where: Mapping[str, Any]
    column: str
    unit: str
    per_rollout_of: Mapping[str, Any] | None = None

    def value(self, tables: Sequence[Table]) -> float | None:
        """Return the figure, or None if the run did not measure it."""
        if (row := self._row(tables, self.where)) is None:
            return None
        if self.per_rollout_of is None:
            return float(row[self.column])
        if (base := self._row(tables, self.per_rollout_of)) is None:
            return None
        return float(row[self.column] / row["rollouts"] / (base[self.column] / base["rollouts"]))

    def _row(self, tables: Sequence[Table], where: Mapping[str, Any]) -> dict[str, Any] | None:
        for table in tables:
            for row in table.records():
                if table.kind == self.kind and where.items() <= {**table.setup, **row}.items():
                    return row
        return None


LIVE = {"rollouts": 10_000}
SMALL = {"size_kb": 2, "rollouts": 10_000}
MANY = {"size_kb": 2, "rollouts": 100_000}
PAUSE = Figure("pause", LIVE, "pause", " ms")


def _in_flight(settings: str) -> Figure:
    return Figure("waits", {"model call": "30 s", "settings": settings}, "pause ms", " ms")


# fmt: off
HEADLINES = (
    ("Pause of 10,000 live rollouts of 2 kB, after 1% took a turn", PAUSE),
    ("First save of those rollouts, mostly outside the pause",
     Figure("first save", LIVE, "save", " ms")),
    ("Restore of those rollouts", Figure("first save", LIVE, "restore", " ms")),
    ("Pause of 1,000 rollouts on 16 agent servers, one process per server",
     Figure("processes", {"agent servers": 16}, "pause", " ms")),
    ('Pause of 64 rollouts during 30 s model calls, `drain="none"`', _in_flight("drain=none")),
    ('The same with the default, `drain="calls"`', _in_flight("drain=calls")),
    ("Added pause for 20,000 rows in `TransferQueueRows`, 1% new",
     Figure("cut", {"rows": 20_000, "data plane": "TransferQueueRows"}, "next cut ms", " ms")),
)
GOALS = (  # name, upper limit, figure
    ("Pause of 10,000 live rollouts of 2 kB, after 1% took a turn", 200, PAUSE),
    ("Pause for a weight update, 10,000 parked rollouts and 1% moving",
     1, Figure("weights", {**LIVE, "generations": "finish"}, "update / snapshot", "x snapshot")),
    ("Event-loop stall while serving 10,000 rollouts",
     50, Figure("pause", LIVE, "serving stall", " ms")),
    ("Longest garbage collection while 10,000 rollouts start and take turns",
     0.1, Figure("garbage", LIVE, "longest / full", "x a full one")),
    ("`TransferQueue` cut of 10,000 rows with top-20 logprobs",
     10, Figure("top logprobs", {"data plane": "TransferQueue"}, "first cut s", " s")),
    ("Pause of 64 rollouts during 30 s model calls, released at the cut",
     1000, _in_flight("drain=none, release_at=cut")),
    ("First-save CPU per parked rollout, 100,000 vs. 10,000",
     1.2, Figure("parked", MANY, "save CPU", "x", per_rollout_of=SMALL)),
    ("Restore CPU per parked rollout, 100,000 vs. 10,000",
     1.2, Figure("parked", MANY, "restore CPU", "x", per_rollout_of=SMALL)),
)
# fmt: on
