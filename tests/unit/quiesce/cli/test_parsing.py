"""The command line accepts common spellings, and suggests a correction for mistakes."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable
from importlib import metadata
from pathlib import Path

import pytest

from quiesce.cli import main
from quiesce.cli.command import age_s, duration_s
from tests.docs.nights import quiet
from tests.folders import folders

Typed = Callable[..., str]


@pytest.fixture
def typed(capsys: pytest.CaptureFixture[str]) -> Typed:
    def run(line: str, code: int = 0) -> str:
        with pytest.raises(SystemExit) as ended:
            raise SystemExit(main(shlex.split(line)))
        out, err = capsys.readouterr()
        assert ended.value.code == code, err
        return err if code else out

    return run


@pytest.mark.parametrize(
    ("line", "same"),
    [
        ("help", "--help"),
        ("help help", "--help"),
        ("help --json", "--help"),
        ("help list", "list --help"),
        ("--help ls", "list --help"),
        ("--json help list", "list --help"),
        ("help prune ROOT --keep 1", "prune --help"),
    ],
)
def test_every_way_to_request_help_prints_the_same_text(line: str, same: str, typed: Typed) -> None:
    assert typed(line) == typed(same) != ""


@pytest.mark.parametrize("line", ["--version", "-V", "version"])
def test_the_version_is_that_of_the_package(line: str, typed: Typed) -> None:
    assert typed(line) == f"quiesce {metadata.version('quiesce')}\n"


def test_json_may_come_before_the_command(tmp_path: Path, typed: Typed) -> None:
    with quiet(root := tmp_path / "root"):
        listed = json.loads(typed(f"--json list {root}"))
        assert [snapshot["id"] for snapshot in listed] == folders(root, "snapshot")


@pytest.mark.parametrize(
    ("line", "answer"),
    [
        ("lsit ROOT", "did you mean 'quiesce list'?"),
        ("LIST ROOT", "did you mean 'quiesce list'?"),
        ("--list ROOT", "did you mean 'quiesce list'?"),
        ("help stauts", "did you mean 'quiesce status'?"),
        ("--verison", "did you mean 'quiesce version'?"),
        ("info ROOT", "did you mean 'quiesce show'?"),
        ("restore ROOT", "engine.restore()"),
        ("check ROOT", "quiesce verify ROOT"),
        ("--json", "choose a command"),
        ("--json demo", "unknown option --json"),
        ("--key-file key list ROOT", "options go after the command"),
        ("list ROOT --format=json", "did you mean --json?"),
        ("list ROOT \N{EM DASH}json", "did you mean --json?"),
        ("show ROOT --why_not 2-5", "did you mean --why-not?"),
        ("status ROOT --follow", "choose from --json"),
        ("s3://me:hunter2@bucket", "unknown command 's3://***@bucket'"),
        (f"plan --gpus {10**400}", "over the limit of 10,000,000"),
    ],
    ids=lambda text: text[:24],
)
def test_a_near_miss_gets_a_suggested_correction(line: str, answer: str, typed: Typed) -> None:
    assert answer in typed(line, 2)


@pytest.mark.parametrize("word", ["prune_", "prun", "PRUNE", "rm", "clean", "adapt", "sing"])
def test_a_destructive_command_is_never_suggested(word: str, typed: Typed) -> None:
    answer = typed(f"{word} tasks.jsonl", 2)
    assert "did you mean" not in answer
    assert "choose a command" in answer


@pytest.mark.parametrize("command", ["check", "diagram"])
def test_the_help_marks_commands_that_are_for_developers(command: str, typed: Typed) -> None:
    assert "for quiesce's developers" in typed(f"{command} --help")


def test_a_mistyped_prune_command_deletes_nothing(tmp_path: Path, typed: Typed) -> None:
    answers = {
        "prune {} --keep 1 --dryrun": "did you mean --dry-run?",
        "prune {} --keep 1 --dry_run": "did you mean --dry-run?",
        "prune {} --keep 1 -n": "did you mean --dry-run?",
        "prune {} --keep 1 --olderthan 7d": "did you mean --older-than?",
        "prune {} --keep 1 --older-than 0": "needs a unit",
        "prune {} --keep 1 --older-than 1M": "is not an age",
        "prune {} --keep 1 --older-than ''": "is not an age",
        "prune {} --keep 1 help": "unexpected argument 'help'",
        "prune {} --keep-latest 1": "did you mean --keep?",
        "--dry-run prune {} --keep 1": "options go after the command",
        "prun {} --keep 1": "choose a command",
        "rm {} --keep 1": "choose a command",
    }
    with quiet(root := tmp_path / "root"):
        for line, answer in answers.items():
            assert answer in typed(line.format(root), 2)
            assert len(folders(root, "snapshot")) == 2


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("500ms", 0.5), ("0.5h", 1800), ("30min", 1800), ("7days", 604_800), ("1h30m", 5400)],
)
def test_durations_are_read_as_people_write_them(text: str, seconds: float) -> None:
    assert age_s(text) == duration_s(text) == seconds
