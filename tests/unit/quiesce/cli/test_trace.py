"""`quiesce trace` reports what happened during a save, and the metrics count it."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from html.parser import HTMLParser
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
from attrs import evolve
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry

from quiesce import Attempt, Config, Engine, FolderStore, Restored, Saved, Skipped, SkipReason
from quiesce.checks import virtual_time
from quiesce.checks.memory import Fault, MemoryParticipant
from quiesce.cli import main
from quiesce.metrics import Metrics
from quiesce.participants.gym.client.client import SHOWN, Timing, Timings
from quiesce.spans import Spans
from tests.gym_support import FENCE
from tests.unit.quiesce.cli.support import BROWSER


def saved(root: Path, registry: CollectorRegistry | None = None) -> list[str]:
    """Save two snapshots with an aborted save between them, and return their ids."""

    async def take() -> list[str]:
        sandboxes = MemoryParticipant("sandboxes")
        engine = Engine(Config(), FolderStore(root), [sandboxes])
        if registry is not None:
            Metrics(engine, registry)
        outcomes = [await engine.save()]
        sandboxes.fault("commit", Fault.refuse("busy"))
        outcomes += [await engine.save(), await engine.save()]
        await engine.close()
        return [outcome.snapshot for outcome in outcomes if isinstance(outcome, Saved)]

    return asyncio.run(take())


def test_the_trace_names_each_step_and_the_participants_that_it_called(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second = saved(tmp_path / "root")
    assert main(["trace", str(tmp_path / "root" / first)]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith(f"saved {first}: rollouts were held for ")
    steps = [line.split()[0] for line in lines[1:]]
    assert steps.index("pause") + 1 == steps.index("prepare") < steps.index("sandboxes.prepare")
    assert steps.index("commit") < steps.index("sandboxes.commit") < steps.index("seal")
    assert main(["trace", str(tmp_path / "root"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["snapshot"] == second


class SlowDisk(MemoryParticipant):
    """A participant whose commit takes longer than the others'."""

    took_s = 0.5

    async def commit(self, attempt: Attempt) -> Mapping[str, int]:
        await asyncio.sleep(self.took_s)
        return await super().commit(attempt)


def test_a_longer_pause_is_compared_with_others_and_its_cause_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def take() -> None:
        judge = SlowDisk("judge")
        engine = Engine(Config(), FolderStore(tmp_path), [MemoryParticipant("sandboxes"), judge])
        for judge.took_s in (0.5, 0.4, 0.6, 2.5):
            await engine.save()
        await engine.close()

    virtual_time.run(take())
    assert main(["trace", str(tmp_path)]) == 0
    head, _, *steps = capsys.readouterr().out.splitlines()
    assert head.endswith(
        "rollouts were held for 2500 ms, usually 500 ms; judge took 2,000.0 ms more to commit"
    )
    (commit,) = (line.split() for line in steps if line.startswith("  judge.commit"))
    assert commit[2:5] == ["2500.0", "ms", "500.0"]
    lines = (tmp_path / "attempts.jsonl").read_text().splitlines()
    (tmp_path / "attempts.jsonl").write_text(f'{{"snapshot": 1, "outcome": "saved"}}\n{lines[0]}\n')
    assert main(["trace", str(tmp_path)]) == 0
    assert "usually" not in capsys.readouterr().out


def test_a_missing_trace_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (snapshot, _) = saved(tmp_path / "root")
    (tmp_path / "root/attempts.jsonl").unlink()
    assert main(["trace", str(tmp_path / "root" / snapshot)]) == 1
    assert f"no trace of {snapshot}" in capsys.readouterr().err


class _Page(HTMLParser):
    """Collects a page's text and the tags that could load external resources."""

    def __init__(self) -> None:
        super().__init__()
        self.elsewhere: list[str] = []
        self.text = ""

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag in ("script", "link", "img", "iframe") or {"src", "href"} & dict(attrs).keys():
            self.elsewhere.append(tag)

    def handle_data(self, data: str) -> None:
        self.text += data


def test_the_page_is_self_contained(tmp_path: Path) -> None:
    saved(tmp_path / "root")
    file = tmp_path / "trace.html"
    assert main(["trace", str(tmp_path / "root"), "--html", str(file)]) == 0
    page = _Page()
    page.feed(file.read_text(encoding="utf-8"))
    assert page.elsewhere == []
    assert "url(" not in page.text
    assert "sandboxes.commit" in page.text


def test_the_page_fits_a_phone(tmp_path: Path) -> None:
    """Wide elements scroll on their own, so the page does not scroll sideways."""
    browser = shutil.which("chromium") or shutil.which("google-chrome")
    if browser is None:
        pytest.skip("no Chromium here")
    saved(tmp_path / "root")
    file = tmp_path / "trace.html"
    assert main(["trace", str(tmp_path / "root"), "--html", str(file)]) == 0
    probe = "<script>document.title = [innerWidth, document.body.scrollWidth].join()</script>"
    file.write_text(file.read_text(encoding="utf-8") + probe, encoding="utf-8")
    root = ["--no-sandbox"] if os.geteuid() == 0 else []  # Chromium needs this flag as root.
    profile = f"--user-data-dir={tmp_path / 'profile'}"
    command = [browser, *BROWSER, *root, profile, "--dump-dom", file.as_uri()]
    ran = subprocess.run(command, capture_output=True, text=True, check=True)
    found = re.search(r"<title>(\d+),(\d+)</title>", ran.stdout)
    assert found is not None, ran.stdout[:2000]
    assert int(found[2]) <= int(found[1])


def test_timings_name_the_slowest_servers_of_each_operation(tmp_path: Path) -> None:
    """Retries and polls count as one call, and renewals are not recorded."""

    async def slow(calls: Timings) -> tuple[Timing, ...]:
        for server in range(SHOWN + 2):
            for _ in range(2):
                with calls.timing(FENCE, "commit", f"tools/{server}"):
                    await asyncio.sleep(server)
        with calls.timing(FENCE, "renew", "tools/1"):
            pass
        with pytest.raises(OSError, match="away"), calls.timing(FENCE, "resume", "tools/1"):
            raise OSError("away")
        return calls.take()

    *commits, resume = virtual_time.run(slow(Timings()))
    assert [call.server for call in commits] == [f"tools/{n}" for n in range(SHOWN + 1, 1, -1)]
    assert [call.took_s for call in commits] == [2.0 * n for n in range(SHOWN + 1, 1, -1)]
    assert (resume.operation, resume.server, resume.problem) == ("resume", "tools/1", "away")


def test_metrics_count_outcomes_steps_and_pauses(tmp_path: Path) -> None:
    registry = CollectorRegistry()
    saved(tmp_path / "root", registry)

    def value(name: str, **labels: str) -> float | None:
        return registry.get_sample_value(name, labels)

    assert value("quiesce_attempts_total", outcome="saved", reason="") == 2
    assert value("quiesce_attempts_total", outcome="aborted", reason="refused") == 1
    assert value("quiesce_step_seconds_count", step="commit") == 3
    assert value("quiesce_pause_seconds_count") == 2
    assert value("quiesce_last_saved_timestamp_seconds")
    files = (file for file in next((tmp_path / "root").glob("snapshot_*")).rglob("*"))
    assert value("quiesce_snapshot_bytes") == sum(
        file.stat().st_size for file in files if file.is_file() and file.name != "manifest.json"
    )


def test_the_last_saved_timestamp_is_initialized_at_startup(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A trainer that has just started must not trigger the alert for trainers that never save."""
    registry, told = CollectorRegistry(), SimpleNamespace()
    engine = SimpleNamespace(listen=lambda listener: setattr(told, "of", listener))
    at_s = iter(range(1, 10))
    monkeypatch.setattr("time.time", lambda: next(at_s))

    def since() -> float | None:
        return registry.get_sample_value("quiesce_last_saved_timestamp_seconds")

    Metrics(cast("Engine", engine), registry)
    begun = since()
    told.of(Restored(None, None, {}, {}))
    restored = since()
    told.of(Skipped(SkipReason.NOTHING_CHANGED))
    unchanged = since()
    told.of(Skipped(SkipReason.NO_ROOM))
    assert 0 < begun < restored < unchanged == since()


def test_rollouts_that_are_left_out_are_counted_by_reason() -> None:
    registry, told = CollectorRegistry(), SimpleNamespace()
    engine = SimpleNamespace(listen=lambda listener: setattr(told, "of", listener))
    Metrics(cast("Engine", engine), registry)
    saved = Saved("snapshot_000001-000001", True, {}, 0.0)
    left_out = {"p0_g0": "not_parked", "p0_g1": "not_parked", "p7_g2": "revision_mismatch"}
    told.of(evolve(saved, facts={"gym": {"restarts": left_out}}))
    told.of(saved)

    def value(name: str, **labels: str) -> float | None:
        return registry.get_sample_value(name, labels)

    assert value("quiesce_left_out_rollouts_total", reason="not_parked") == 2
    assert value("quiesce_left_out_rollouts_total", reason="revision_mismatch") == 1
    assert value("quiesce_snapshot_rollouts", state="starts_over") == 0


def test_an_attempt_is_a_tree_of_spans(tmp_path: Path) -> None:
    spans = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))

    async def take() -> None:
        sandboxes = MemoryParticipant("sandboxes")
        engine = Engine(Config(), FolderStore(tmp_path / "root"), [sandboxes])
        Spans(engine, provider.get_tracer("test"))
        await engine.save()
        sandboxes.fault("commit", Fault.refuse("busy"))
        await engine.save()
        await engine.close()

    asyncio.run(take())
    made = spans.get_finished_spans()
    names = {span.context.span_id: span.name for span in made if span.context}
    above = [(names[span.parent.span_id], span.name) for span in made if span.parent]
    assert ("quiesce save", "commit") in above
    assert ("commit", "sandboxes.commit") in above
    outcomes = [span.attributes["quiesce.outcome"] for span in made if not span.parent]
    assert outcomes == ["saved", "aborted"]
    failed = {span.name for span in made if not span.status.is_ok and span.status.description}
    assert failed >= {"sandboxes.commit"}
