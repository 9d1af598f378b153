"""Each misuse of a subcommand prints one line that says what happened, where, and what to do."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from quiesce import cli
from quiesce.cli import demo, main
from quiesce.cli.command import age_s, parser_of
from quiesce.fsm.checking.explore import Check
from quiesce.query.locations import explain_os_error
from quiesce.util.logs import counted
from quiesce.util.parsing import format_size
from tests.folders import root_with

ON_ROOTS = ("list", "ls", "show", "verify", "status", "prune")
ID = "snapshot_000001-000001"


@pytest.fixture
def root(tmp_path: Path) -> Path:
    path = tmp_path / "root"

    async def main_() -> None:
        await (await root_with(path, 2)).close()

    asyncio.run(main_())
    return path


def arguments(command: str, path: Path | str) -> list[str]:
    return [command, str(path), *(["--keep", "1"] if command == "prune" else [])]


Told = Callable[..., str]


@pytest.fixture
def told(capsys: pytest.CaptureFixture[str]) -> Told:
    """Return a function that runs a command, checks its exit code and returns its error line."""

    def told(given: list[str], code: int = 1) -> str:
        try:
            ended = main(given)
        except SystemExit as exit_:
            ended = int(exit_.code or 0)
        said = capsys.readouterr()
        assert ended == code, said
        assert said.err.count("\n") == 1, f"one line, no traceback:\n{said.err}"
        assert said.err.startswith("quiesce")
        return said.err

    return told


# -- what is named -----------------------------------------------------------------------------


@pytest.mark.parametrize("command", ON_ROOTS)
def test_a_missing_path_is_reported_with_its_nearest_existing_parent(
    command: str, tmp_path: Path, told: Told
) -> None:
    message = told(arguments(command, tmp_path / "a" / "b"))
    assert f"{tmp_path}/a/b: no such path, though {tmp_path} exists" in message
    assert "mounted" in message


@pytest.mark.parametrize("command", ON_ROOTS)
def test_a_file_instead_of_a_folder_is_rejected(command: str, tmp_path: Path, told: Told) -> None:
    (tmp_path / "file").touch()
    message = told(arguments(command, tmp_path / "file"))
    assert "is a file" in message


@pytest.mark.parametrize("command", ON_ROOTS)
def test_a_folder_that_is_not_a_root_is_rejected(command: str, tmp_path: Path, told: Told) -> None:
    message = told(arguments(command, tmp_path))
    assert "no snapshot root" in message
    assert "name the folder that FolderStore was given" in message


@pytest.mark.parametrize("command", ON_ROOTS)
def test_the_error_for_a_roots_parent_folder_suggests_the_root(
    command: str, root: Path, told: Told
) -> None:
    assert f"; {root} is one" in told(arguments(command, root.parent))


@pytest.mark.parametrize("command", ON_ROOTS)
@pytest.mark.parametrize("name", ["manifest.json", "tq"])
def test_the_error_for_a_path_inside_a_snapshot_suggests_the_snapshot(
    command: str, name: str, root: Path, told: Told
) -> None:
    message = told(arguments(command, root / ID / name))
    assert f"the snapshot, {root / ID}" in message


@pytest.mark.parametrize(
    ("name", "what"),
    [
        ("tmp_000001-000009_0123abcd", "never published"),
        (f"trash_{ID}_0123abcd", "deletion"),
        (f"quarantine_{ID}", f"rename it back to {ID}"),
        ("lineage", "no snapshot root"),
        ("root.json", "its root, "),
    ],
)
def test_other_entries_of_a_root_are_explained(
    name: str, what: str, root: Path, told: Told
) -> None:
    if not (root / name).exists():
        (root / name).mkdir()
    assert what in told(["verify", str(root / name)])


@pytest.mark.parametrize("command", ["show", "verify"])
def test_the_error_for_an_unknown_id_names_the_newest_snapshot(
    command: str, root: Path, told: Told
) -> None:
    message = told([command, str(root / "snapshot_000001-000009")])
    assert "no such snapshot; the newest there is snapshot_000001-000002" in message
    assert f"quiesce list {root}" in message


@pytest.mark.parametrize("unknown", ["snapshot_000001-000009", "newest", "../root"])
def test_why_not_rejects_an_unknown_id(unknown: str, root: Path, told: Told) -> None:
    message = told(["show", str(root), "--why-not", unknown])
    assert f"quiesce list {root}" in message or "no such path" in message


def test_one_file_is_singular() -> None:
    assert [counted(n, "file") for n in (0, 1, 2)] == ["0 files", "1 file", "2 files"]


def test_the_error_for_a_symlinked_snapshot_names_its_target(root: Path, told: Told) -> None:
    (root / "snapshot_000001-000007").symlink_to(ID)
    message = told(["verify", str(root / "snapshot_000001-000007")])
    assert f"points to {root / ID}" in message


@pytest.mark.parametrize("command", ["list", "prune"])
def test_the_error_for_a_snapshot_instead_of_a_root_suggests_the_root(
    command: str, root: Path, told: Told
) -> None:
    message = told(arguments(command, root / ID))
    assert f"its root, {root}" in message


@pytest.mark.parametrize("command", ["show", "verify"])
def test_the_error_for_a_root_without_snapshots_suggests_status(
    command: str, root: Path, told: Told
) -> None:
    for path in root.glob("snapshot_*"):
        path.rename(root.parent / path.name)
    message = told([command, str(root)])
    assert f"no published snapshot below {root}: see quiesce status" in message


def test_the_error_for_an_empty_current_line_suggests_list(root: Path, told: Told) -> None:
    for path in (root / "lineage").glob("restored_*"):
        path.unlink()
    assert f"quiesce list {root}" in told(["show", str(root)])


# -- what is in it -----------------------------------------------------------------------------


@pytest.mark.parametrize("command", ["show", "verify"])
@pytest.mark.parametrize("content", [b"", b"{}", b"\xff", b"[" * 100_000, None])
def test_a_damaged_manifest_is_reported(
    command: str, content: bytes | None, root: Path, told: Told
) -> None:
    path = root / ID / "manifest.json"
    path.unlink()
    if content is not None:
        path.write_bytes(content)
    message = told([command, str(root / ID)])
    assert f"snapshot '{ID}' is refused: manifest.json: " in message


@pytest.mark.parametrize("command", ["list", "show", "prune"])
def test_contradictory_lineage_records_are_reported_as_damage(
    command: str, root: Path, told: Told
) -> None:
    (root / "lineage" / "restored_000001-000003_000001-000005").touch()
    message = told(arguments(command, root))
    assert f"{root}/lineage is damaged" in message


def test_status_reports_that_no_engine_has_used_the_root(root: Path, told: Told) -> None:
    assert f"no status.json in {root}: no quiesce.Engine has" in told(["status", str(root)])


@pytest.mark.parametrize("content", [b"", b"{", b"[]", b"{}", b"\xff", b'{"now": 1, "last": 2}'])
@pytest.mark.parametrize("option", [[], ["--json"]])
def test_a_damaged_status_file_is_reported(
    content: bytes, option: list[str], root: Path, told: Told
) -> None:
    (root / "status.json").write_bytes(content)
    message = told(["status", str(root), *option])
    assert "status.json cannot be read" in message
    assert "will rewrite it" in message


def test_an_exception_in_a_plugins_inspect_is_reported(
    root: Path, told: Told, monkeypatch: pytest.MonkeyPatch
) -> None:
    def inspect(_: object) -> dict[str, Any]:
        raise KeyError("rows")

    monkeypatch.setattr("quiesce.query.inspection.inspector", lambda *_: inspect)
    for command in ("show", "verify"):
        message = told([command, str(root / ID)])
        assert "participant 'tq': its plugin's inspect ended with KeyError('rows')" in message


# -- what the system says ----------------------------------------------------------------------


@pytest.mark.parametrize("command", ON_ROOTS)
def test_a_permission_error_names_the_owner_and_the_current_user(
    command: str, root: Path, told: Told, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Simulate another user's root. The error is faked because tests may run as the superuser."""

    def listdir(path: Path) -> list[str]:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(os, "listdir", listdir)
    monkeypatch.setattr(os, "geteuid", lambda: 4_000_000)
    owner = explain_os_error(PermissionError(13, "Permission denied", str(root)))
    message = told(arguments(command, root))
    assert message.strip() == f"quiesce {command.replace('ls', 'list')}: {owner}"
    assert "Permission denied" in message
    assert "and you are user 4000000" in message


@pytest.mark.parametrize(
    ("number", "way_out"),
    [(28, "Free some space"), (30, "host"), (5, "dmesg"), (24, "")],
)
def test_other_disk_errors_are_explained(number: int, way_out: str) -> None:
    said = explain_os_error(OSError(number, os.strerror(number), "/checkpoints/lock"))
    assert said.startswith(f"/checkpoints/lock: {os.strerror(number)}")
    assert way_out in said


def test_a_failed_write_to_stdout_is_reported(root: Path) -> None:
    with open("/dev/full", "w") as full:
        ran = quiesce("list", str(root), stdout=full)
    assert ran.returncode == 1
    assert ran.stderr == "quiesce list: No space left on device. Free some space, then try again.\n"


@pytest.mark.parametrize("command", ["list", "verify"])
def test_a_closed_pipe_is_not_an_error(command: str, root: Path) -> None:
    """The closed pipe is detected either at the end or while there is more to print."""
    read, write = os.pipe()
    os.close(read)
    ran = quiesce(*arguments(command, root), stdout=write)
    os.close(write)
    assert (ran.returncode, ran.stderr) == (0, "")


def test_a_closed_stdout_is_not_an_error(root: Path) -> None:
    program = ["sh", "-c", 'exec "$0" -m quiesce list "$1" >&-', sys.executable, str(root)]
    ran = subprocess.run(program, capture_output=True, check=False)
    assert (ran.returncode, ran.stderr) == (0, b"")


def test_an_interruption_prints_one_line(told: Told, monkeypatch: pytest.MonkeyPatch) -> None:
    def results(_: Check) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(Check, "results", results)
    assert told(["check"], 130) == "quiesce check: interrupted\n"


def quiesce(*given: str, stdout: Any) -> subprocess.CompletedProcess[str]:
    program = [sys.executable, "-m", "quiesce", *given]
    return subprocess.run(program, stdout=stdout, stderr=subprocess.PIPE, text=True, check=False)


# -- how it is said ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("given", "what"),
    [
        ([], "choose a command: run, fork, list"),
        (["bogus"], "unknown command 'bogus'; choose a command: run"),
        (["list"], "required: root"),
        (["list", "a", "b"], "unexpected argument 'b'"),
        (["list", "a", "--jsn"], "unknown option --jsn; did you mean --json?"),
        (["list", "a", "--key-file", "/nothing/there"], "/nothing/there: No such file"),
        (["list", "a", "--key-file", "/dev/null"], "/dev/null: others may use this key"),
        (["show"], "give the path of a snapshot"),
        (["show", "--why-not"], "give the path of a snapshot"),
        (["verify"], "required: path"),
        (["status"], "required: root"),
        (["prune"], "required: root"),
        (["prune", "a"], "choose what to delete with --keep N or --left AGE"),
        (["prune", "a", "--keep", "0"], "'0' is not a whole number of at least 1"),
        (["prune", "a", "--keep", "two"], "'two' is not a whole number"),
        (["prune", "a", "--keep", "1.5"], "'1.5' is not a whole number"),
        (["prune", "a", "--keep", "1", "--older-than", "7"], "'7' needs a unit, such as 7h or 7d"),
        (["prune", "a", "--left"], "expected one argument"),
        (["prune", "a", "--left", "1y"], "'1y' is not an age"),
        (["prune", "a", "--older-than", "7d"], "--older-than needs --keep N"),
        (["diagram"], "required: table"),
        (["diagram", "bogus"], "invalid choice: 'bogus' (choose from "),
        (["diagram", "save", "--json", "--markdown"], "not allowed with argument --json"),
        (["check", "--servers", "2"], "pass both --servers and --faults"),
        (["check", "--faults", "1"], "pass both --servers and --faults"),
        (["check", "--servers", "1", "--faults", "1"], "'1' is not a whole number of at least 2"),
        (["check", "--servers", "2", "--faults", "0"], "'0' is not a whole number of at least 1"),
        (["demo", "--rollouts", "x"], "invalid int value: 'x'"),
        (["demo", "--policy", "x"], "invalid choice: 'x'"),
        (["demo", "--crashes", "-1"], "--crashes must be at least 0, not -1"),
        (["demo", "--concurrency", "0"], "--concurrency must be at least 1, not 0"),
        (["demo", "--interval-s", "nan"], "--interval-s must be at least 0.1, not nan"),
        (["demo", "--delay-s", "-1"], "--delay-s must be at least 0, not -1"),
        (["demo", "--deadline-s", "0"], "--deadline-s must be at least 1, not 0"),
    ],
)
def test_wrong_arguments_give_a_one_line_usage_error(
    given: list[str], what: str, told: Told
) -> None:
    assert what in told(given, 2)


def test_a_demo_without_its_extra_names_the_extra_to_install(
    told: Told, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The extra is named regardless of the options."""
    monkeypatch.setattr(demo.importlib.util, "find_spec", lambda _: None)
    for given in ([], ["--rollouts", "8"], ["--policy", "scripted", "--plain"]):
        assert "[demo]" in told(["demo", *given], 2)


def test_a_demo_rejects_a_folder_that_is_not_empty(root: Path, told: Told) -> None:
    assert f"{root} is not empty" in told(["demo", "--folder", str(root)], 2)


def test_ages_are_parsed_and_sizes_are_formatted() -> None:
    assert [age_s(text) for text in ("90s", "30m", "12h", "7d", "2w")] == [
        90, 1800, 43_200, 604_800, 1_209_600,
    ]  # fmt: skip
    sizes = [0, 999, 1000, 12_979, 164_985, 999_999, 2.5e9, 7e12]
    assert [format_size(size_bytes) for size_bytes in sizes] == [
        "0 B", "999 B", "1 kB", "13 kB", "165 kB", "1 MB", "2.5 GB", "7.0 TB",
    ]  # fmt: skip


def test_every_command_except_demo_and_run_accepts_json() -> None:
    for command in cli.COMMANDS:
        takes = "json" in parser_of(command).options()
        assert takes == (command.name not in ("demo", "run")), command.name
