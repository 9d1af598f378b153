"""The task that inspect_ai evaluates, with its own `react` agent."""

from __future__ import annotations

from inspect_ai import Task, task
from inspect_ai.agent import react
from inspect_ai.dataset import json_dataset
from inspect_ai.scorer import includes
from inspect_ai.tool import Tool, tool

from benchmarks.comparison.book import read_page


@tool
def read() -> Tool:
    async def execute(page: str) -> str:
        """Read a page.

        Args:
            page: Its name.
        """
        return read_page(page)

    return execute


@task
def pages(tasks: str) -> Task:
    return Task(json_dataset(tasks), solver=react(tools=[read()]), scorer=includes())
