"""The manual lists the pinned releases, and `make test-latest` reports each drill's result."""

import re

import pytest
from attrs import evolve

from tests.fresh import REPOSITORY
from tests.latest import __main__ as latest
from tests.latest.integrations import INTEGRATIONS, pin

# Older releases that are tested too: title, package and group.
OLDER = [
    ("NeMo Gym", "nemo-gym", "nemo"),
    ("verifiers", "verifiers", "agents"),
    ("MCP", "mcp", "agents"),
]
BY_TITLE = {one.title: one for one in INTEGRATIONS}


def test_the_support_table_names_exactly_the_pinned_releases():
    page = (REPOSITORY / "docs" / "reference" / "support.md").read_text()
    cells = re.findall(r"(?m)^\|[^|]*\|[^|]*\| ([^|]*\d) \|$", page)
    named = {entry for cell in cells for entry in cell.split(", ")}
    pinned = {f"{one.title} {one.pinned}" for one in INTEGRATIONS}
    assert named == pinned | {f"{title} {pin(package, group)}" for title, package, group in OLDER}


def test_every_test_named_in_a_drill_exists():
    for one in INTEGRATIONS:
        for path, name in re.findall(r"(tests/\S+\.py)::(\w+)", one.drill):
            assert f"def {name}(" in (REPOSITORY / path).read_text(), one.title


@pytest.mark.parametrize(
    ("environments", "drill", "result"),
    [
        ("ready", "grep -q codex@99.0 requirements/npm.mk", "passed"),
        ("ready", "test $RELEASE = 99.0", "passed"),
        ("ready", "false", "failed"),
        ("unknown", "true", "does not install"),
    ],
)
def test_a_newer_release_is_tried_in_a_copy(
    *, environments, drill, result, tmp_path, monkeypatch, capsys
):
    codex = evolve(BY_TITLE["Codex"], environments=environments, drill=drill)
    pinned = codex.pinned
    (tmp_path / "Makefile").write_text("ready:\n")
    (tmp_path / "requirements").mkdir()
    (tmp_path / "requirements" / "npm.mk").write_text(f"NPM := @openai/codex@{pinned}\n")
    monkeypatch.setenv("ON_LOOPBACK", "")
    monkeypatch.setattr(latest, "INTEGRATIONS", [codex])
    monkeypatch.setattr(latest, "VLLM_RELEASES", [])
    monkeypatch.setattr(latest, "OUTPUT", tmp_path)
    monkeypatch.setattr(latest, "copy_checkout", lambda: tmp_path)
    monkeypatch.setattr(latest, "newest_release", lambda *_: "99.0")
    assert latest.main([]) == (result != "passed")
    assert f"| Codex | {pinned} | 99.0 | {result}" in capsys.readouterr().out
