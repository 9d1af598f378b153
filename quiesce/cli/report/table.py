"""Packs the table of rollouts and their conversation pages into data for a report's script."""

from __future__ import annotations

import base64
import gzip
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from attrs import evolve

from quiesce.cli import transcript
from quiesce.cli.report.figures import ReportFigures, is_unscored, label_of
from quiesce.cli.report.folders import Folder, PlayedTask, RolloutFigures
from quiesce.cli.report.leads import labels_of
from quiesce.cli.report.markup import Markup, tag
from quiesce.participants.histories.found import describe_versions
from quiesce.util.json_values import finite
from quiesce.util.logs import plain

MAX_ROWS = 200_000  # of each folder
MAX_CONVERSATION_BYTES = 10 * 10**6  # of each folder, so that the page can still be mailed
MOST_ERROR_GROUPS = 10
# The most of a folder's room for conversations that each kind takes ahead of the sample.
DIFFERING_SHARE = 0.5
FAILED_SHARE = 0.25
RESTORED_SHARE = 0.1


class _Row(NamedTuple):
    task: PlayedTask
    rollout: RolloutFigures
    task_number: int
    is_replaced: bool


class RolloutTable:
    """The rows and conversations of a page.

    Attributes:
        total: The number of rollouts in the report, with the failures that retries have replaced.
        rows: The cells of those that are listed, in the order that page.js reads.
        conversations: The packed pages of those that can be opened.
    """

    def __init__(self, report: ReportFigures, most_conversations: int) -> None:
        self.total = 0
        self.rows: list[list[Any]] = []
        self.conversations: list[str] = []
        self._tasks: list[list[Any]] = []
        self._report = report
        self._most_conversations = most_conversations
        self._row_numbers: dict[RolloutFigures, int] = {}
        self._pages: dict[RolloutFigures, int] = {}
        tasks = (task for folder in report.folders for task in folder.all_tasks())
        self._labels = labels_of(map(self._text_of, tasks))
        self._pair_numbers = {it.task.digest: n for n, it in enumerate(report.differing)}
        self._error_numbers = {
            rollout: number
            for number, group in enumerate(report.errors[:MOST_ERROR_GROUPS])
            for rollout in group.rollouts
        }
        for side, folder in enumerate(report.folders):
            self._add(side, folder)

    def _text_of(self, task: PlayedTask) -> str:
        """Return what the page may have of a task: without conversations, only its start."""
        return task.text if self._most_conversations else task.preview

    def label_of(self, task: PlayedTask) -> str:
        return self._labels[self._text_of(task)]

    def can_open(self, rollout: RolloutFigures) -> bool:
        return rollout in self._pages

    def row_number(self, rollout: RolloutFigures) -> int | None:
        return self._row_numbers.get(rollout)

    def _add(self, side: int, folder: Folder) -> None:
        listed: list[_Row] = []
        for number, task in enumerate(folder.all_tasks()):
            rows = [
                _Row(task, attempt, len(self._tasks), attempt is not rollout)
                for rollout in task.rollouts
                for attempt in (*rollout.replaced, rollout)
            ]
            self.total += len(rows)
            if len(listed) < MAX_ROWS:
                listed += rows
                self._add_task(side, folder, task, is_evaluation=number >= len(folder.tasks))
        listed.sort(key=lambda row: row.rollout.result.task_index)  # A run lists them as they end.
        self._add_conversations(side, folder, listed)
        for row in listed:
            rollout = row.rollout
            result = rollout.result
            records = [record for _, record in folder.records.restarts_of(result.id)]
            if row.is_replaced:
                records = []
            self._row_numbers[rollout] = len(self.rows)
            self.rows.append(
                [
                    row.task_number,
                    plain(result.id),
                    result.reward,
                    "unscored" if is_unscored(result) else plain(result.end),
                    result.turns,
                    result.generated_tokens or None,
                    plain(result.error),
                    self._pages.get(rollout),
                    plain(rollout.place),
                    self._error_numbers.get(rollout),
                    row.is_replaced,
                    describe_versions(rollout.versions),
                    [plain(mark) for mark in result.marks.split()],
                    records[-1].turns_kept if records else None,
                    sum(record.calls_repeated for record in records) if records else None,
                    plain(folder.shortened(records[-1].reason)) if records else "",
                ]
            )

    def _add_task(
        self, side: int, folder: Folder, task: PlayedTask, *, is_evaluation: bool
    ) -> None:
        values = [task.values.get(name) for name in self._report.by_field]
        text = self._text_of(task)
        label = self.label_of(task)
        self._tasks.append(
            [
                side,
                task.step,
                is_evaluation,
                plain(label),
                "" if text == label else plain(text),
                [plain(folder.shortened(label_of(value))) for value in values],
                [finite(value) for value in values],
                None if is_evaluation else self._pair_numbers.get(task.digest),
            ]
        )

    def _add_conversations(self, side: int, folder: Folder, listed: list[_Row]) -> None:
        """Pack the conversations that a reader is led to, and then those of a sample of tasks."""
        # The order of digests is as good as random, and picks the same tasks from two folders.
        sample = [row.rollout for row in sorted(listed, key=lambda row: row.task.digest or b"")]
        differing = [task.rollouts[side] for task in self._report.differing]
        examples = [group.rollouts[0] for group in self._report.errors if group.side == side]
        failed = [*examples, *(rollout for rollout in sample if rollout.result.failed)]
        restored = [rollout for rollout in sample if folder.records.restarts_of(rollout.result.id)]
        with_rows = set(sample)
        used = 0.0  # the share of the room, by number or by size
        count = 0
        size_bytes = 0
        for rollouts, share in (
            (differing, DIFFERING_SHARE),
            (failed, FAILED_SHARE),
            (restored, RESTORED_SHARE),
            (sample, 1.0),
        ):
            limit = min(used + share, 1.0) if self._most_conversations else 0.0
            for rollout in rollouts:
                if used >= limit:
                    break
                is_wanted = rollout in with_rows and rollout not in self._pages
                if is_wanted and (page := _conversation_page(folder, rollout)):
                    self._pages[rollout] = len(self.conversations)
                    self.conversations.append(_packed(page))
                    count += 1
                    size_bytes += len(self.conversations[-1])
                    used = max(
                        count / self._most_conversations, size_bytes / MAX_CONVERSATION_BYTES
                    )

    def elements(self) -> Iterator[Markup]:
        """Yield the data as elements that a browser neither shows nor runs."""
        errors = self._report.errors[:MOST_ERROR_GROUPS]
        data = {
            "names": [plain(name) for name in self._report.names],
            "fields": [plain(name) for name in self._report.by_field],
            "errors": [plain(group.place or group.messages[0]) for group in errors],
            "pairs": [[*map(self.row_number, task.rollouts)] for task in self._report.differing],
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
    context = folder.records.context_of(found)
    head = transcript.summary(evolve(found, source=Path(found.source).name), readable, context)
    turns = range(1, len(readable["turns"]) + 1)
    return transcript.page(rollout.result.id, head, list(transcript.sections(readable, turns)))
