"""The pages on monitoring and on metrics agree with the code, and their examples work."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from quiesce import Config, Engine, MemoryParticipant, MemoryStore
from quiesce.metrics import Metrics
from tests.docs.nights import ENVIRONMENT
from tests.docs.snippets import play
from tests.fresh import REPOSITORY

PAGES = [REPOSITORY / "docs" / name for name in ("reference/monitoring.md",)]


@pytest.mark.integration
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_the_examples_work(page: Path, tmp_path: Path) -> None:
    play(page, tmp_path, environment=ENVIRONMENT)


def test_the_page_names_exactly_the_metrics_that_exist() -> None:
    registry = CollectorRegistry()
    Metrics(Engine(Config(), MemoryStore(), [MemoryParticipant("gym")]), registry)
    names = {each.name + "_total" * (each.type == "counter") for each in registry.collect()}
    text = "".join(page.read_text(encoding="utf-8") for page in PAGES)
    assert set(re.findall(r"quiesce_\w+", text)) == names
