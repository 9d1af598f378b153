"""Untrusted text from users, models, tools and files is escaped in terminals and logs."""

from __future__ import annotations

import ast
import asyncio
import contextlib
import io
import json
import logging
import os
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import httpx
import pytest
from attrs import evolve

from quiesce import Config, Engine, FolderStore, cli
from quiesce.checks.conformance.rules import ConformanceFailure
from quiesce.checks.forks import CheckFailed
from quiesce.checks.loop_check.report import WRONG, LoopReport, RestoreResult
from quiesce.checks.memory import Fault, MemoryParticipant
from quiesce.fsm.ports import outcome
from quiesce.query import inspection
from quiesce.servers.http.listening import allowed_host, configure_tokenless_access
from quiesce.storage.folder.reader import read_manifest
from quiesce.storage.format.manifest import encode, file_counts
from quiesce.util.errors import BadValue
from quiesce.util.logs import logger, plain
from tests.folders import root_with
from tests.fresh import REPOSITORY
from tests.security.support import HARMFUL, harmful_in
from tests.sources import TOPS, sources

ORDINARY = "naïve, 模型说, по-русски, עברית\u200f, فارسی\u200cها, हिन्दी, 👩\u200d👩\u200d👧, \\x1b"  # noqa: RUF001
HARMLESS = "x"
SNAPSHOT = "snapshot_000001-000001"

each_harmful = pytest.mark.parametrize("text", HARMFUL.values(), ids=HARMFUL)


@pytest.mark.tries("a word that is more than text, to be shown")
@each_harmful
def test_plain_escapes_control_characters_and_newlines(
    text: str, tried: Callable[[], None]
) -> None:
    shown = plain(f"{ORDINARY}{text}{ORDINARY}")
    assert harmful_in(shown) == []
    assert "\n" not in shown
    assert shown.startswith(ORDINARY)
    assert shown.endswith(ORDINARY)
    assert plain(shown) == shown
    assert plain("a\n\tb\r\x1b", lines=True) == "a\n\\tb\\r\\x1b"
    tried()


# -- the command -------------------------------------------------------------------------------


def filled_elsewhere(root: Path, text: str) -> None:
    """Create a root with `text` in every field that can hold untrusted text."""

    async def begin() -> None:
        await (await root_with(root, 1)).close()

    asyncio.run(begin())
    manifest = read_manifest(root / SNAPSHOT)
    key = text.replace("\udcff", "?")  # Manifests and keys cannot contain a lone surrogate.
    facts = {key: {key: 3}, **manifest.facts}
    forged = evolve(manifest, created_at=key, facts=facts, config={key: key})
    (root / SNAPSHOT / "manifest.json").write_bytes(encode(forged))
    history(root, {"who": text, "what": text, "problem": text, "by": text}, {key: text})
    status(root, {"label": text, "waiting": {key: [text]}, "then": text}, {key: text})


def history(root: Path, span: Mapping[str, Any], more: Mapping[str, Any] = {}) -> None:
    """Write a history file that records one save."""
    whole = {"who": "engine", "what": "cut", "at_s": 0.0, "took_s": 1.0, "problem": "", "by": ""}
    said = {"outcome": "saved", "snapshot": SNAPSHOT, "pause_s": 1.0, "trace": [whole | span]}
    (root / "attempts.jsonl").write_text(json.dumps(said | more) + "\n")


def status(root: Path, now: Mapping[str, Any], last: Mapping[str, Any] = {}) -> None:
    going_on = {
        "operation": "save", "label": "save-1-7", "state": "draining", "step": "drain",
        "since_s": 1.0, "left_s": 1.0, "waiting": {}, "then": "aborting",
    }  # fmt: skip
    writer = {"pid": 1, "host": "elsewhere", "written_at": 0.0}
    said = {**writer, "now": going_on | now, "last": {"outcome": "aborted"} | last}
    (root / "status.json").write_text(json.dumps(said))


def uses(root: Path, text: str) -> Mapping[str, list[list[str]]]:
    """Map each subcommand to arguments that make it print the root's contents or echo its input."""
    at, snapshot, given = str(root), str(root / SNAPSHOT), text.replace("\0", "")
    reading = {
        "list": [[at]],
        "show": [[at], [at, "--why-not", SNAPSHOT]],
        "verify": [[at]],
        "prune": [[at, "--keep", "1"]],
        "adopt": [[at, snapshot], [at, given]],
        "status": [[at]],
        "trace": [[at]],
    }
    wrong = [given, given]
    return {command.name: [*reading.get(command.name, []), wrong] for command in cli.COMMANDS}


def run(given: list[str], capsys: pytest.CaptureFixture[str]) -> tuple[str, str]:
    with contextlib.suppress(SystemExit):
        cli.main(given)
    said = capsys.readouterr()
    return said.out, said.err


@pytest.fixture
def plugin(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Install an inspector that accepts every part and reports the given text about it.

    The inspector also lists the text as a required item that is missing.
    """

    def says(text: str) -> None:
        said = {text: text, "rollouts": {text: {text: text}}, "_needs": {text: {text: text}}}
        monkeypatch.setattr(inspection, "inspector", lambda *_: lambda _: said)

    return says


@pytest.mark.tries("a word that is more than text, through a subcommand")
def test_no_subcommand_prints_control_characters_or_injected_lines(
    tmp_path: Path,
    plugin: Callable[[str], None],
    capsys: pytest.CaptureFixture[str],
    tried: Callable[[], None],
) -> None:
    lines: dict[str, list[tuple[int, int]]] = {}
    for text in (HARMLESS, *HARMFUL.values()):
        root = tmp_path / str(len(lines))
        filled_elsewhere(root, text)
        plugin(text)
        lines[text] = []
        for command, given in uses(root, text).items():
            for arguments in given:
                out, err = run([command, *arguments], capsys)
                assert out or err
                assert harmful_in(out + err) == [], (command, arguments)
                lines[text].append((out.count("\n"), err.count("\n")))
                tried()
        assert lines[text] == lines[HARMLESS], "a word made lines of its own"


@pytest.mark.tries("a word that is more than text, as JSON")
@each_harmful
def test_json_output_is_terminal_safe_and_lossless(
    text: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    tried: Callable[[], None],
) -> None:
    filled_elsewhere(tmp_path / "root", text)
    for command in ("list", "show", "verify", "status", "trace"):
        out, _ = run([command, str(tmp_path / "root"), "--json"], capsys)
        assert out.isascii()
        assert harmful_in(out) == []
        if command in ("status", "trace"):
            assert text in set(_texts(json.loads(out)))
        tried()


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        for key, member in value.items():
            yield from (key, *_texts(member))
    elif isinstance(value, list):
        for member in value:
            yield from _texts(member)


def test_all_cli_output_goes_through_one_module() -> None:
    """All output uses `print_lines` or `print_json`. The demo has its own display."""
    for path, tree in sources("quiesce/cli"):
        calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call)]
        printed = [ast.unparse(call) for call in calls if ast.unparse(call.func) == "print"]
        texts = [call for call in printed if not call.startswith("print(end='', ")]
        written = [call for call in map(ast.unparse, calls) if ".write(" in call]
        assert path == "quiesce/cli/command" or not texts + written, path


def test_ordinary_text_of_any_language_is_shown_as_it_is(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    filled_elsewhere(tmp_path / "root", ORDINARY)
    for command in ("list", "status", "trace"):
        assert ORDINARY in run([command, str(tmp_path / "root")], capsys)[0]
    latin = io.TextIOWrapper(io.BytesIO(), encoding="latin-1")
    monkeypatch.setattr("sys.stdout", latin)
    assert cli.main(["status", str(tmp_path / "root")]) == 0
    latin.seek(0)
    assert "naïve, \\u6a21\\u578b" in latin.read()


@pytest.mark.tries("a name without end")
def test_a_long_name_is_truncated_and_its_length_is_shown(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], tried: Callable[[], None]
) -> None:
    root, name = tmp_path / "root", "x" * 10_000_000
    filled_elsewhere(root, HARMLESS)
    history(root, {"problem": name})
    status(root, {"label": name, "waiting": {str(number): [] for number in range(110_000)}})
    for command in ("status", "trace"):
        out, _ = run([command, str(root)], capsys)
        assert "xxx... [10,000,0" in out
        assert max(map(len, out.splitlines())) < 11_000
        assert out.count("\n") <= 100_001
        tried()


ODD = (None, True, -1, 10**400, 1e308, "", "x", [], [[1]], {}, {"a": {"b": []}})


@pytest.mark.tries("a value of another type, in a status or a history")
@pytest.mark.parametrize("value", ODD, ids=repr)
def test_malformed_values_cause_at_most_one_line_of_error_output(
    value: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str], tried: Callable[[], None]
) -> None:
    root = tmp_path / "root"
    filled_elsewhere(root, HARMLESS)
    for key in ("label", "state", "step", "since_s", "left_s", "waiting", "then"):
        status(root, {key: value})
        _, err = run(["status", str(root)], capsys)
        assert err.count("\n") <= 1
        tried()
    for key in ("who", "what", "at_s", "took_s", "problem", "by"):
        history(root, {key: value})
        _, err = run(["trace", str(root), "--html", str(tmp_path / "page.html")], capsys)
        assert err.count("\n") <= 1
        tried()
    history(root, {"at_s": 1e12, "took_s": -1e12})  # This bar would start far off to the right.
    assert "at_s and took_s" in run(["trace", str(root)], capsys)[1]
    for key in ("outcome", "snapshot", "pause_s", "trace", "at", "durable"):
        for kind in ("saved", "restored"):
            history(root, {}, {"outcome": kind, key: value})
            for command in ("trace", "list"):
                _, err = run([command, str(root)], capsys)
                assert err.count("\n") <= 1
                tried()


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"[" * 100_000, "cannot be read"),
        (b"[" * 900 + b"]" * 900, "cannot be read"),
        (b'{"pid": ' + b"9" * 5000 + b"}", "cannot be read"),
        (None, "not a regular file"),
    ],
)
def test_an_unreadable_status_file_causes_a_one_line_error(
    content: bytes | None, why: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    if content is None:
        os.mkfifo(tmp_path / "status.json")
    else:
        (tmp_path / "status.json").write_bytes(content)
    out, err = run(["status", str(tmp_path)], capsys)
    assert (out, err.count("\n")) == ("", 1)
    assert why in err


@pytest.mark.tries("an odd value, in a manifest")
@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"size_bytes": 10**400}, "1000000.0 TB"),
        ({"path": "a" * 5_000_000}, " letters] ..."),
        ({"path": "a\x1b[2J"}, "refuses this one"),
    ],
)
def test_odd_manifests_are_listed(
    changes: dict[str, Any],
    said: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    tried: Callable[[], None],
) -> None:
    root = tmp_path / "root"
    filled_elsewhere(root, HARMLESS)
    manifest = read_manifest(root / SNAPSHOT)
    files = (evolve(manifest.files[0], **changes), *manifest.files[1:])
    forged = evolve(manifest, files=files, counts=file_counts(files))
    (root / SNAPSHOT / "manifest.json").write_bytes(encode(forged))
    for command in ("list", "show", "verify"):
        out, err = run([command, str(root)], capsys)
        assert harmful_in(out + err) == []
        assert len(out + err) < 25_000
        assert said in out or command != "list"
        tried()


def test_a_participant_with_an_impossible_name_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    root = tmp_path / "root"
    filled_elsewhere(root, HARMLESS)
    forged = evolve(read_manifest(root / SNAPSHOT), formats={"../tq": 1})
    (root / SNAPSHOT / "manifest.json").write_bytes(encode(forged))
    for command in ("show", "verify"):
        _, err = run([command, str(root)], capsys)
        assert "is refused: manifest.json: '../tq' cannot be a folder" in err


@pytest.mark.tries("a word that is more than text, in the demo")
@each_harmful
def test_the_demo_escapes_control_characters_and_ignores_markup(
    text: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    tried: Callable[[], None],
) -> None:
    pytest.importorskip("rich", reason="the display draws with rich (extra demo)")
    from quiesce.cli import demo
    from quiesce.demo import processes, supervisor

    def run_(self: supervisor.Demo) -> None:
        self._say(f"[red] :bug: {text}")
        raise processes.DemoFailed(f"the trainer ended with code 1:\n{text}")

    monkeypatch.setattr(demo, "_missing", lambda _: [])
    monkeypatch.setattr(processes, "raise_on_first_signal", lambda: None)
    monkeypatch.setattr(supervisor.Demo, "run", run_)
    out, _ = run(["demo", "--plain", "--folder", str(tmp_path / "demo")], capsys)
    assert out.startswith("[red] :bug: ")
    assert "\nthe trainer ended with code 1:\n" in out
    assert harmful_in(out) == []
    tried()


# -- logs --------------------------------------------------------------------------------------


@cache
def names_of_loggers() -> set[str]:
    """Return the names of all loggers in the source, and check that each comes from the factory.

    `getLogger` is allowed only for third-party loggers, which may need to be silenced.
    """
    found = set()
    for path, tree in (one for top in TOPS for one in sources(top)):
        for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
            function = ast.unparse(call.func)
            if function.endswith("getLogger") and path != "quiesce/util/logs":
                assert ast.unparse(call) in (
                    "logging.getLogger('transitions')",
                    "logging.getLogger('httpx')",
                    "logging.getLogger('asyncio')",
                    "logging.getLogger(_library)",
                    "logging.getLogger(users_logger)",
                ), path
            if function == "logger" and isinstance(call.args[0], ast.Constant):
                found.add(call.args[0].value)
    return found


@pytest.fixture
def logged() -> Iterator[io.StringIO]:
    """Capture the output of a user's log handler that has its own formatter."""
    written = io.StringIO()
    handler = logging.StreamHandler(written)
    handler.setFormatter(logging.Formatter("%(levelname)s %(name)s %(message)s"))
    root = logging.getLogger()
    root.addHandler(handler)
    yield written
    root.removeHandler(handler)


@pytest.mark.tries("a word that is more than text, through a logger")
@each_harmful
@pytest.mark.xdist_group("loggers")  # Only one worker has to parse the source.
def test_every_message_of_every_logger_is_one_line(
    text: str, logged: io.StringIO, tried: Callable[[], None]
) -> None:
    names = names_of_loggers()
    assert len(names) >= 14
    for name in names:
        logged.seek(logged.truncate(0))
        logger(name).error("%s: %s", name, ValueError(text))
        said = logged.getvalue()
        assert harmful_in(said) == []
        assert said.count("\n") == 1
        assert said.startswith(f"ERROR {name} {name}: ")
        tried()


@pytest.mark.tries("a word that is more than text, in a traceback")
@each_harmful
def test_a_logged_traceback_keeps_newlines_but_no_other_control_characters(
    text: str, logged: io.StringIO, tried: Callable[[], None]
) -> None:
    try:
        raise ValueError(text)
    except ValueError:
        logger("quiesce").exception("a codec raised")
    said = logged.getvalue()
    assert harmful_in(said) == []
    assert said.startswith("ERROR quiesce a codec raised\nTraceback (most recent call last):\n")
    tried()


def test_harmless_log_records_are_not_modified(caplog: pytest.LogCaptureFixture) -> None:
    """Some handlers group records by the unformatted message, or display the exception object."""
    error = ValueError(ORDINARY)
    logger("quiesce").error("%s", ORDINARY, exc_info=error)
    (record,) = caplog.records
    assert (record.msg, record.args) == ("%s", (ORDINARY,))
    assert record.exc_info is not None
    assert record.exc_info[1] is error


def test_logging_an_argument_whose_str_fails_does_not_raise(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Odd:
        def __str__(self) -> str:
            raise KeyError

    monkeypatch.setattr(logging, "raiseExceptions", False)
    logger("quiesce").error("%s", Odd())


# -- what is raised ----------------------------------------------------------------------------


@pytest.mark.tries("a word that is more than text, in an error")
@each_harmful
def test_an_error_is_printed_as_one_line(text: str, tried: Callable[[], None]) -> None:
    """This also applies to uncaught errors. The attributes keep the original text."""
    refused = outcome.Refused(text, text)
    errors = [
        refused,
        outcome.Unavailable(text),
        outcome.NotReleased(frozenset({text})),
        BadValue(text, text),
        outcome.SnapshotRejected(text, text, text),
        outcome.RestoreFailed(text),
        outcome.InvariantError(text),
    ]
    for error in errors:
        (line,) = traceback.format_exception_only(error)
        assert harmful_in(line) == []
        assert line.count("\n") == 1
        tried()
    assert (refused.code, refused.detail) == (text, text)


@each_harmful
def test_reports_of_the_checking_tools_escape_control_characters(text: str) -> None:
    """These reports quote agent loops, models and servers, and span several lines."""
    cut = RestoreResult(1, WRONG, text)
    for found in (
        CheckFailed(f"one\n{text}"),
        ConformanceFailure(f"one\n{text}"),
        LoopReport("loop", (cut,), 0),
    ):
        assert harmful_in(str(found)) == []
        assert "\n" in str(found)


@pytest.mark.tries("a word that is more than text, in a refused manifest")
@each_harmful
def test_the_causes_of_a_snapshot_rejection_are_escaped_too(
    text: str, tmp_path: Path, tried: Callable[[], None]
) -> None:
    """The interpreter prints an exception's causes before the exception itself."""
    filled_elsewhere(tmp_path, HARMLESS)
    path, key = tmp_path / SNAPSHOT / "manifest.json", json.dumps(text)
    good = path.read_text()
    for odd in (f"{{{key}: 1, {key}: 2}}", good.replace('"anchor"', key), key, text):
        path.write_text(odd, errors="surrogateescape")
        with pytest.raises(outcome.SnapshotRejected) as refused:
            read_manifest(tmp_path / SNAPSHOT)
        printed = "".join(traceback.format_exception(refused.value))
        assert harmful_in(printed) == []
        assert "\n2026-01-01" not in printed
        tried()


@pytest.mark.tries("a word that is more than text, from a participant")
@each_harmful
def test_a_participants_refusal_cannot_inject_lines_into_the_trainers_log(
    text: str, tmp_path: Path, logged: io.StringIO, tried: Callable[[], None]
) -> None:
    async def main() -> outcome.SaveOutcome:
        sandboxes = MemoryParticipant("sandboxes")
        engine = Engine(Config(), FolderStore(tmp_path), participants=[sandboxes])
        await engine.restore(if_none="start")
        sandboxes.fault("commit", Fault.refuse(text))
        ended = await engine.save()
        await engine.close()
        return ended

    ended = asyncio.run(main())
    assert isinstance(ended, outcome.Aborted)
    assert harmful_in(str(ended.cause) + logged.getvalue()) == []
    assert all(
        line.startswith(("WARNING quiesce", "INFO quiesce", "DEBUG"))
        for line in logged.getvalue().splitlines()
    )
    tried()


@each_harmful
def test_each_warning_about_a_listen_address_is_one_line(
    text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    class App:
        has_token, loopback_only = False, text

    configure_tokenless_access(App(), f"unix:/{text}")
    allowed_host(App(), f"10.0.0.1{text}")
    said = capsys.readouterr().err
    assert said.count("\n") == 2
    assert harmful_in(said) == []


def test_an_exception_from_an_app_is_escaped_in_the_server_log(tmp_path: Path) -> None:
    """uvicorn logs the exceptions that quiesce does not catch."""
    words = "".join(HARMFUL.values())
    serving = f"""
from quiesce.servers.serve import serve

async def app(scope, receive, send):
    raise RuntimeError({words!r})

serve(app, "unix:{tmp_path}/s")
"""
    program = [sys.executable, "-c", serving]
    with subprocess.Popen(program, stderr=subprocess.PIPE, text=True, cwd=REPOSITORY) as server:
        try:
            while not (tmp_path / "s").exists():
                assert server.poll() is None
                time.sleep(0.05)
            to_it = httpx.HTTPTransport(uds=f"{tmp_path}/s", retries=5)
            with httpx.Client(transport=to_it) as client:
                assert client.get("http://tools/").status_code == 500
        finally:
            server.terminate()
        said = server.communicate()[1]
    assert "RuntimeError: \\x1b[2J" in said
    assert harmful_in(said) == []
