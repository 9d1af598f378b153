"""The page on monitoring agrees with the code, and its examples work."""

from __future__ import annotations

import re
from pathlib import Path

from prometheus_client import CollectorRegistry

from quiesce import Config, Engine, MemoryParticipant, MemoryStore
from quiesce.metrics import Metrics
from tests.docs.nights import ENVIRONMENT
from tests.docs.snippets import play
from tests.fresh import REPOSITORY

PAGE = REPOSITORY / "docs" / "reference" / "monitoring.md"


def test_the_examples_work(tmp_path: Path) -> None:
    play(PAGE, tmp_path, environment=ENVIRONMENT)


def test_the_page_names_exactly_the_metrics_that_exist() -> None:
    registry = CollectorRegistry()
    Metrics(Engine(Config(), MemoryStore(), [MemoryParticipant("gym")]), registry)
    names = {each.name + "_total" * (each.type == "counter") for each in registry.collect()}
    text = PAGE.read_text(encoding="utf-8")
    assert set(re.findall(r"quiesce_\w+", text)) == names
