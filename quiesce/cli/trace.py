"""`quiesce trace SNAPSHOT`: show the timeline of the steps and calls of a snapshot's save."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

from quiesce.cli.command import add_snapshot, print_result
from quiesce.monitoring import timeline
from quiesce.monitoring.history import HISTORY, save_entries, save_entry
from quiesce.monitoring.page import page
from quiesce.query.locations import OK, Failed, locate, path_of
from quiesce.util.strict import BadInput

MOST_COMPARED = 1000  # a week of saves, ten minutes apart


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce trace` to its parser."""
    parser.add_argument("path", help="a snapshot, or a root to trace its last save")
    add_snapshot(parser)
    parser.add_argument("--html", metavar="FILE", help="write the timeline as an HTML page")


def execute(args: argparse.Namespace) -> int:
    """Run `quiesce trace`, and return its exit code."""
    where = locate(args.path, args.snapshot)
    attempt = save_entry(where.root, where.snapshot)
    if attempt is None or "trace" not in attempt:
        whose = where.snapshot or "a save"
        raise Failed(
            f"{where.root / HISTORY} has no trace of {whose}: that save's timings were not recorded"
        )
    spans, usual = _spans(attempt, where.root / HISTORY), _median_timings(where.root, attempt)
    if args.html is not None:
        file = path_of(args.html)
        file.write_text(page(attempt, spans), encoding="utf-8", errors="backslashreplace")
    head = timeline.headline(attempt, spans, usual)
    print_result(args, attempt, [head, *timeline.lines(spans, usual)])
    return OK


def _median_timings(root: Path, attempt: dict[str, Any]) -> timeline.MedianTimings | None:
    """Return the median timings of the latest other saves, or None if there are none."""

    def others() -> Iterator[tuple[float, list[timeline.TimelineSpan]]]:
        """Yield the pause length and timed spans of each other recent save."""
        for other in islice(save_entries(root), MOST_COMPARED):
            if other.get("snapshot") != attempt["snapshot"]:
                with contextlib.suppress(BadInput, TypeError, KeyError):
                    yield float(other["pause_s"]), timeline.spans_from_json(other["trace"])

    return timeline.MedianTimings.of(others())


def _spans(attempt: dict[str, Any], history: Path) -> list[timeline.TimelineSpan]:
    """Parse the timed steps and calls of the save `attempt`, read from the log file `history`.

    Raises `Failed` if they are malformed.
    """
    try:
        return timeline.spans_from_json(attempt["trace"])
    except (BadInput, TypeError) as error:
        raise Failed(f"{history}: the trace cannot be read: {error}") from error
