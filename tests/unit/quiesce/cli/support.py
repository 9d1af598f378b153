"""Writes the folders that commands read, and parses what they print."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import gzip
import io
import json
import re
from collections.abc import Iterable, Sequence
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

from attrs import evolve

from quiesce.checks.memory import MemoryParticipant
from quiesce.cli import main
from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Saved
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.participants.histories.archive import RolloutArchive
from quiesce.participants.histories.history import History
from quiesce.run.results_file import ResultsFile
from quiesce.run.rollout_result import RolloutResult
from quiesce.run.settings import BatchSettings
from quiesce.run.summary import BatchSummary
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.journal.journal import Fork
from tests.unit.participants.histories.sample_histories import (
    history_of,
    model_call,
    says,
    tool_call,
)

FAILED = "failed"
KEY = "k3y0f7h3m0d3l0123456789"
FILE = "".join(f"line {number} of the file\n" for number in range(1, 31))
MARKUP = "</details></div></title><script>document.title = 1</script><img src=x><!--"
IDLE = "no save or restore in progress\n"
BROWSER = (
    *("--headless", "--disable-gpu", "--window-size=500,900", "--no-first-run"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
)


def saved(root: Path, *, engine: type[SnapshotEngine] = SnapshotEngine) -> Path:
    """Publish one snapshot of an in-memory participant, and return its path."""

    async def take() -> str:
        sandboxes = MemoryParticipant("sandboxes")
        sandboxes.work("item")
        taken = engine(EngineConfig(), FolderStore(root), [sandboxes])
        outcome = await taken.save()
        await taken.close()
        assert isinstance(outcome, Saved), outcome
        return outcome.snapshot

    return root / asyncio.run(take())


def write_run(folder: Path, tasks: Iterable[tuple[Any, Sequence[Any]]], **columns: Any) -> Path:
    """Write a run with two samples of each task, given as a reward, None or FAILED."""
    folder.mkdir(exist_ok=True)
    (folder / "root.json").touch()
    BatchSettings(agent="agents:solve", samples=2).write(folder)
    results = ResultsFile(folder, BatchSummary(2))
    for index, (task, rewards) in enumerate(tasks, results.finished.end):
        common = {"task_index": index, "task": json.dumps(task), "turns": 1}
        rows = []
        for sample, reward in enumerate(rewards):
            end = {"status": "ok", "end": "result", "reward": reward}
            if reward == FAILED:
                end = {"status": "failed", "end": "timeout", "error": "Too slow."}
            rows.append(
                RolloutResult(id=f"p{index}_g{sample}", sample=sample, **common | end | columns)
            )
        results.add(rows)
    results.summary.write(folder, {})
    results.close()
    return folder


def archive(folder: Path, name: str, text: str, incarnation: int = 1, **fields: Any) -> None:
    reply = {"choices": [{"message": says("assistant", text)}]}
    history = history_of([model_call([says("user", text)], reply)], finished=True)
    journal = evolve(history.journal, task=json.dumps({"question": text}))
    history = evolve(history, rollout_id=name, journal=journal, **fields)
    asyncio.run(RolloutArchive(folder / "rollouts").keep(history, incarnation))


def write_report(folder: Path, *arguments: object) -> Path:
    """Run `quiesce report` in this folder, and return the new page."""
    page = folder / f"{len(list(folder.glob('*.html')))}.html"
    with contextlib.chdir(folder):
        assert main(["report", *map(str, arguments), "--out", str(page)]) == 0
    return page


def unpacked(page: Path) -> dict[str, str]:
    """Return the table and the conversations that a page holds, by their ids."""
    found = re.findall(r'<script type="text/plain" id="([\w-]+)">([^<]*)<', page.read_text())
    return {name: gzip.decompress(base64.b64decode(data)).decode() for name, data in found}


def reading(turns: int) -> History:
    """Return the history of a rollout that reads FILE in each turn."""
    messages, calls = [says("user", "Fix it.")], list[dict[str, Any]]()
    for turn in range(1, turns + 1):
        function = {"name": "read", "arguments": json.dumps({"n": turn})}
        said = says("assistant", None, tool_calls=[{"id": "a", "function": function}])
        usage = {"prompt_tokens": 1000, "completion_tokens": 5}
        reply = {"choices": [{"message": said}], "usage": usage}
        calls += [model_call(messages, reply), tool_call({"n": turn}, {"text": FILE})]
        messages = [*messages, said, says("tool", FILE)]
    return history_of(calls, finished=True, result={"reward": 0.5})


def saying(text: str) -> History:
    """Return a history with `text` in every field that may hold untrusted text."""
    called = [{"function": {"name": text, "arguments": json.dumps({text: text * 9})}}]
    said = says("assistant", text, reasoning_content=text, tool_calls=called)
    request = {"messages": [says(text, text)], "tools": [{"name": text}]}
    reply = {"choices": [{"message": said, "finish_reason": text}]}
    name = text.replace("\udcff", "?")  # A journal has lone surrogates only inside JSON.
    calls = [model_call(request, reply), tool_call([text], {text: text}, server=name, route=name)]
    history = history_of(calls, finished=True, error=name)
    journal = evolve(history.journal, task=json.dumps({text: text}), forks=(Fork(name, 1, 0, ""),))
    return evolve(history, journal=journal)


class Page(HTMLParser):
    def __init__(self, file: Path) -> None:
        super().__init__()
        self.tags, self.attributes, self.text = list[str](), list[tuple[str, Any]](), ""
        self.feed(file.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.attributes += attrs

    def handle_data(self, data: str) -> None:
        self.text += data


def status(root: Path, *options: str) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as out:
        assert main(["status", str(root), *options]) == 0
    return out.getvalue()


def rewrite(root: Path, data: dict[str, Any]) -> None:
    (root / "status.json").write_text(json.dumps(data))
