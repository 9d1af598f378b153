"""The output of the command line, and the single clear message for each bad input."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from quiesce import Engine
from quiesce.checks.memory import MemoryParticipant
from quiesce.cli import COMMANDS, main
from quiesce.fsm.checking.explore import Check, ExplorationResult
from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Saved
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.fsm.tables.save import SAVE
from quiesce.query import inspection
from quiesce.storage.folder.store import FolderStore
from tests.unit.quiesce.cli.support import saved


def saved_after(root: Path) -> Path:
    """Restore and save as the next incarnation, and return the new snapshot's path."""

    async def take() -> str:
        store = FolderStore(root)
        taken = SnapshotEngine(EngineConfig(), store, [MemoryParticipant("sandboxes")])
        await taken.restore()
        outcome = await taken.save()
        await taken.close()
        assert isinstance(outcome, Saved), outcome
        return outcome.snapshot

    return root / asyncio.run(take())


def test_ls_is_an_alias_of_list(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    root = tmp_path / "root"
    snapshot = saved(root)
    assert main(["ls", str(root)]) == 0
    said = capsys.readouterr().out
    assert snapshot.name in said
    assert main(["list", str(root)]) == 0
    assert capsys.readouterr().out == said


def test_show_prints_each_participant_and_its_format(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    snapshot = saved(tmp_path / "root")
    assert main(["show", str(snapshot)]) == 0
    shown = capsys.readouterr().out
    assert snapshot.name in shown
    assert "sandboxes (format 1)" in shown
    assert "no plugin here understands it" in shown


def test_show_of_a_root_prints_the_snapshot_that_restore_would_use(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    saved(tmp_path / "root")
    newest = saved_after(tmp_path / "root")
    assert main(["show", str(newest), "--json"]) == 0
    of_the_snapshot = capsys.readouterr().out
    assert main(["show", str(newest.parent), "--json"]) == 0
    assert capsys.readouterr().out == of_the_snapshot
    assert json.loads(of_the_snapshot)["id"] == newest.name


def test_verify_takes_a_root_and_checks_each_snapshot(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    first = saved(tmp_path / "root")
    second = saved_after(tmp_path / "root")
    assert main(["verify", str(tmp_path / "root")]) == 0
    assert capsys.readouterr().out.count(": intact;") == 2
    (first / "sandboxes" / "items.jsonl").write_text("")
    assert main(["verify", str(tmp_path / "root")]) == 1
    said = capsys.readouterr()
    assert f"{second.name}: intact" in said.out
    assert "items.jsonl: 0 bytes" in said.err
    assert main(["verify", str(tmp_path / "root"), "--json"]) == 1
    verdicts = json.loads(capsys.readouterr().out)
    assert [verdict["problem"] is None for verdict in verdicts] == [False, True]


def test_verify_of_a_root_skips_a_snapshot_that_is_pruned_meanwhile(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    first = saved(tmp_path / "root")
    second = saved_after(tmp_path / "root")
    verify = inspection.verify

    def meanwhile(folder: Path, key: bytes | None) -> dict[str, Any]:
        if folder == first:
            first.rename(tmp_path / "gone")
        return verify(folder, key)

    monkeypatch.setattr(inspection, "verify", meanwhile)
    assert main(["verify", str(tmp_path / "root"), "--json"]) == 0
    assert [snapshot["id"] for snapshot in json.loads(capsys.readouterr().out)] == [second.name]


def test_verify_of_one_snapshot_prints_json(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    snapshot = saved(tmp_path / "root")
    assert main(["verify", str(snapshot), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["problem"] is None
    (snapshot / "manifest.json").write_text("{}")
    assert main(["verify", str(snapshot), "--json"]) == 1
    said = capsys.readouterr()
    assert "manifest.json" in json.loads(said.out)["problem"]
    assert said.err.count("\n") == 1


@pytest.mark.parametrize("module", ["quiesce", "quiesce.cli"])
def test_the_command_runs_as_a_module(module: str) -> None:
    command = [sys.executable, "-m", module, "--help"]
    ran = subprocess.run(command, capture_output=True, text=True, check=True)
    assert ran.stdout.startswith("usage: quiesce [-h] [-V] COMMAND ...")


def test_status_prints_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    snapshot = saved(tmp_path / "root", engine=Engine)
    assert main(["status", str(tmp_path / "root"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["last"]["snapshot"] == snapshot.name


def test_diagram_prints_the_state_table_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["diagram", "save", "--json"]) == 0
    table = json.loads(capsys.readouterr().out)
    states = {state["name"]: state for state in table["states"]}
    publish = SAVE.state_of("publish")
    assert states[publish.name]["step"] == "publish"
    assert states[publish.name]["moves"] == publish.moves
    assert set(publish.moves) <= set(table["events"])


@pytest.mark.parametrize("file", ["manifest.json", "sandboxes/items.jsonl"])
def test_a_flipped_bit_in_any_file_is_named(
    file: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    snapshot = saved(tmp_path / "root")
    path = snapshot / file
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    assert main(["verify", str(snapshot)]) == 1
    message = capsys.readouterr().err
    assert file in message
    assert message.count("\n") == 1, "one message, no traceback"


def test_a_truncated_manifest_is_reported_by_show_verify_and_ls(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    snapshot = saved(tmp_path / "root")
    path = snapshot / "manifest.json"
    path.write_bytes(path.read_bytes()[:-10])
    for command in ("show", "verify"):
        assert main([command, str(snapshot)]) == 1
        assert "manifest.json" in capsys.readouterr().err
    assert main(["ls", str(snapshot.parent)]) == 0
    assert "refused" in capsys.readouterr().out


def test_status_prints_the_state_that_the_engine_last_wrote(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    snapshot = saved(tmp_path / "root", engine=Engine)
    assert main(["status", str(tmp_path / "root")]) == 0
    said = capsys.readouterr().out
    assert "no save or restore in progress" in said
    assert snapshot.name in said
    history = (tmp_path / "root" / "attempts.jsonl").read_text().splitlines()
    assert [json.loads(line)["outcome"] for line in history] == ["saved"]


@pytest.mark.parametrize("table", ["save", "restore", "hold", "sandbox", "save_release_at_cut"])
def test_diagrams_come_from_the_tables(table: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["diagram", table]) == 0
    drawn = capsys.readouterr().out
    assert drawn.startswith("stateDiagram-v2\n")
    assert main(["diagram", table, "--markdown"]) == 0
    assert capsys.readouterr().out.startswith("| state |")
    if table == "save":
        assert f"{SAVE.state_of('publish').name} --> aborting: claimed" in drawn


@pytest.mark.parametrize(
    ("problem", "silent", "code"), [("", [], 0), ("lost", [], 1), ("", ["x"], 1)]
)
def test_check_reports_the_result_of_each_exploration(
    problem: str,
    silent: list[str],
    code: int,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The explorations themselves are tested in tests/model."""

    def results(check: Check) -> Iterator[ExplorationResult]:
        for size in check.sizes:
            yield ExplorationResult("save", *size, 12, 30, 0.1, problem, ("a story",))

    monkeypatch.setattr(Check, "results", results)
    monkeypatch.setattr(Check, "never_fired", lambda _: silent)
    assert main(["check", "--servers", "3", "--faults", "1", "--json"]) == code
    told = capsys.readouterr()
    result = json.loads(told.out)
    assert (result["participants"], result["faults"], result["problem"]) == (3, 1, problem)
    assert ("a story" in told.err, "transition x" in told.err) == (
        bool(problem),
        bool(silent),
    )


@pytest.mark.parametrize("name", ["--help", "status", "list", "show", "prune", "trace", "plan"])
def test_a_command_imports_neither_the_engine_nor_another_command(name: str) -> None:
    program = f"""
import contextlib, sys
from quiesce.cli import main
with contextlib.suppress(SystemExit):
    main([{name!r}, "--help"])
print(*sys.modules, file=sys.stderr)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    heavy = {"quiesce.fsm.running.engine", "quiesce.cli.run", "httpx", "transitions"}
    assert not heavy & set(done.stderr.decode().split())


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: command.name)
def test_a_commands_module_can_execute_it(command) -> None:
    assert callable(command.load().execute)
