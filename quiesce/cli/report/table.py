"""Packs the table of rollouts and their conversation pages into data for a report's script."""

from __future__ import annotations

import base64
import gzip
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from attrs import evolve

from quiesce.cli import transcript
from quiesce.cli.report.figures import ReportFigures, is_unscored, label_of
from quiesce.cli.report.folders import Folder, PlayedTask, RolloutFigures
from quiesce.cli.report.markup import Markup, tag
from quiesce.util.logs import plain

MAX_ROWS = 200_000  # of each folder
MAX_CONVERSATION_BYTES = 10 * 10**6  # of each folder, so that the page can still be mailed
FAILED_SHARE = 0.25


class RolloutTable:
    """The rows and conversations of a page.

    Attributes:
        total: The number of rollouts in the report.
        rows: The cells of those that are listed, in the order that page.js reads.
        conversations: The packed pages of those that can be opened.
    """

    def __init__(self, report: ReportFigures, most_conversations: int) -> None:
        self.total = 0
        self.rows: list[list[Any]] = []
        self.conversations: list[str] = []
        self._tasks: list[list[Any]] = []
        self._report = report
        for side, folder in enumerate(report.folders):
            self._add(side, folder, most_conversations)

    def _add(self, side: int, folder: Folder, most_conversations: int) -> None:
        listed: list[tuple[PlayedTask, RolloutFigures, int]] = []
        for number, task in enumerate(folder.all_tasks()):
            self.total += len(task.rollouts)
            if len(listed) < MAX_ROWS:
                listed += [(task, rollout, len(self._tasks)) for rollout in task.rollouts]
                values = [label_of(task.values.get(name)) for name in self._report.by_field]
                texts = [plain(folder.shortened(text)) for text in values]
                is_evaluation = number >= len(folder.tasks)
                self._tasks.append([side, task.step, is_evaluation, plain(task.preview), texts])
        listed.sort(key=lambda one: one[1].result.task_index)  # A run lists tasks as they finish.
        pages = self._add_conversations(folder, listed, most_conversations)
        for index, (_, rollout, task_number) in enumerate(listed):
            result = rollout.result
            self.rows.append(
                [
                    task_number,
                    plain(result.id),
                    result.reward,
                    "unscored" if is_unscored(result) else plain(result.end),
                    result.turns,
                    result.generated_tokens or None,
                    plain(result.error),
                    pages.get(index),
                ]
            )

    def _add_conversations(
        self, folder: Folder, listed: Sequence[tuple[PlayedTask, RolloutFigures, int]], most: int
    ) -> dict[int, int]:
        """Pack some failures and then a sample of tasks, and return each row's page number."""
        # The order of digests is as good as random, and picks the same tasks from two folders.
        order = sorted(range(len(listed)), key=lambda index: listed[index][0].digest or b"")
        failed = [index for index in order if listed[index][1].result.failed]
        pages: dict[int, int] = {}
        size_bytes = 0
        for indexes, share in (failed, FAILED_SHARE), (order, 1):
            for index in indexes:
                if len(pages) >= share * most or size_bytes >= share * MAX_CONVERSATION_BYTES:
                    break
                if index not in pages and (page := _conversation_page(folder, listed[index][1])):
                    pages[index] = len(self.conversations)
                    self.conversations.append(_packed(page))
                    size_bytes += len(self.conversations[-1])
        return pages

    def elements(self) -> Iterator[Markup]:
        """Yield the data as elements that a browser neither shows nor runs."""
        data = {
            "names": [plain(name) for name in self._report.names],
            "fields": [plain(name) for name in self._report.by_field],
            "tasks": self._tasks,
            "rows": self.rows,
        }
        yield tag("script", _packed(json.dumps(data)), type="text/plain", id="rows")
        for number, page in enumerate(self.conversations):
            yield tag("script", page, type="text/plain", id=f"conversation-{number}")


def _packed(text: str) -> str:
    """Compress a text into base64, which no parser can take for markup."""
    return base64.b64encode(gzip.compress(text.encode(), 6, mtime=0)).decode()


def _conversation_page(folder: Folder, rollout: RolloutFigures) -> str | None:
    """Return the page of `quiesce rollout --html` without keys, or None if it was not kept."""
    if (found := folder.load(rollout.run)) is None:
        return None
    readable = folder.masker.conversation(found.history)
    if note := transcript.missing_calls_note(found):
        readable["notes"] = [note]
    if rollout.result.reward != (found.reward if found.history.error is None else None):
        readable["notes"].append("The table has another reward, from another run of this rollout.")
    head = transcript.summary(evolve(found, source=Path(found.source).name), readable)
    turns = range(1, len(readable["turns"]) + 1)
    return transcript.page(rollout.result.id, head, list(transcript.sections(readable, turns)))
