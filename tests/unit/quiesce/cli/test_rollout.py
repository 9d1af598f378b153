"""`quiesce rollout` shows a conversation in a terminal, as JSON and as a page."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest
from attrs import evolve

from quiesce.cli import main
from quiesce.participants.histories.archive import RolloutArchive
from quiesce.participants.histories.history import History
from quiesce.storage.journal.journal import SUPPLIED, Fork
from quiesce.util.reply import Reply
from tests.security.support import HARMFUL, harmful_in
from tests.unit.participants.histories.sample_histories import (
    history_of,
    model_call,
    says,
    tool_call,
)
from tests.unit.quiesce.cli.support import BROWSER, FILE, MARKUP, Page, reading, saying

Show = Callable[..., str]
WORD = "w" * 10_000


@pytest.fixture
def show(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Show:
    def shown(history: History, *options: str, code: int = 0, name: str = "p7_g2") -> str:
        shutil.rmtree(folder := tmp_path / "kept", ignore_errors=True)
        asyncio.run(RolloutArchive(folder).keep(history, 1))
        assert main(["rollout", str(folder), name, *options]) == code
        said = capsys.readouterr()
        return said.err if code else said.out

    return shown


def titles(lines: Iterable[str]) -> list[int]:
    return [int(line.split()[1]) for line in lines if line.startswith("Turn ")]


def test_each_message_and_result_is_printed_once(show: Show) -> None:
    head, first, second = show(reading(2), "--all").split("\n\n")
    assert "finished, reward 0.5, run 0" in head
    assert "2 turns, 2,000 tokens in, 10 out" in head
    assert first.splitlines()[:6] == [
        "Turn 1       1,000 tokens in, 5 out",
        "  user       Fix it.",
        '  tool call  read {"n": 1}',
        "  call 2     POST tools/run",
        "  result     text:",
        "               line 1 of the file",
    ]
    assert second.splitlines()[1] == "  tool       [from the result of call 2]"
    assert (first + second).count("line 30 of") == 2


def test_a_request_does_not_repeat_the_arguments_of_its_tool_call(show: Show) -> None:
    use = {"type": "tool_use", "name": "write", "input": {"text": FILE}}
    request = {"method": "tools/call", "params": {"arguments": use["input"]}}
    event = b'event: message\ndata: {"result": "written"}\n\n'
    said = show(
        history_of([model_call([], {"content": [use]}), tool_call(request, event)]), "--all"
    )
    assert said.count("line 30 of") == 1
    assert "[as in the tool call]" in said
    assert said.endswith('  result     {"result": "written"}\n')


def test_long_output_is_truncated_with_a_hint_on_how_to_see_the_rest(show: Show) -> None:
    lines = show(reading(20)).splitlines()
    assert titles(lines) == [1, 2, 3, 4, 5, 16, 17, 18, 19, 20]
    assert "... turns 6-15 are left out: --turns 6-15 shows them" in lines
    assert "             ... [19 more lines]" in lines
    assert "--all" in lines[-1]
    whole = show(reading(20), "--all")
    assert titles(whole.splitlines()) == list(range(1, 21))
    assert "..." not in whole


def test_a_turn_with_very_many_calls_is_truncated(show: Show) -> None:
    history = history_of([model_call([], "Go."), *[tool_call({}, b"")] * 100])
    assert "[61 more messages and calls]" in show(history)
    assert show(history, "--all").count("POST tools/run") == 100


def test_selected_turns_do_not_refer_to_omitted_turns(show: Show) -> None:
    said = show(reading(9), "--turns", "2,8-")
    assert titles(said.splitlines()) == [2, 8, 9]
    assert re.findall(r"result of call (\d+)", said) == ["16"]
    told = json.loads(show(reading(9), "--turns", "2..3", "--json"))
    assert [turn["turn"] for turn in told["turns"]] == [2, 3]
    assert told["turns"][0]["messages"][0]["text"] == FILE
    assert (told["state"], told["tokens"]["generated"]) == ("finished", 45)


@pytest.mark.parametrize("turns", ["0", "5-2", "a", "", "1,,2"])
def test_an_invalid_turn_selection_is_rejected_with_examples(
    turns: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["rollout", "root", "p7_g2", "--turns", turns])
    assert "such as 7, 10-20" in capsys.readouterr().err


def test_unknown_turns_and_rollouts_are_errors(show: Show) -> None:
    assert "which has 2 turns" in show(reading(2), "--turns", "3-", code=2)
    assert "no rollout 'p7-g2'" in show(reading(2), name="p7-g2", code=1)


def test_unusual_turns_and_calls_are_annotated(show: Show) -> None:
    asks, sub = says("user", "Fix it."), says("user", "Search.")
    cut_short = {"choices": [{"text": "a", "finish_reason": "length"}, {"text": "b"}]}
    history = history_of([
        model_call([asks, sub], "One."),
        model_call([says("user", "Other.")], cut_short),
        model_call([asks, sub, says("assistant", "One."), asks], "Two."),
        model_call([asks, says("user", "So far.")], "", outcome=Reply(200, (SUPPLIED,), b"up"),
                   no_turn=True),
        tool_call({}, b"", outcome=Reply(503, (), b"busy")),
        tool_call({}, b"", outcome=None),
    ])  # fmt: skip
    said = show(evolve(history, journal=evolve(history.journal, forks=(Fork("p1", 3, 0, ""),))))
    expected = (
        *("of p1 after 3 turns", "stopped by length", "A new conversation.", "2 of 2"),
        *("It continues turn 1.", "It branched from p1 after this turn."),
        *("it leaves out 3 messages of turn 3", "The fork was given this reply"),
        *("failed, status 503", "still open"),
    )
    places = [said.index(words) for words in expected]
    assert places == sorted(places)


def test_a_terminal_gets_lines_of_its_width(show: Show, monkeypatch: pytest.MonkeyPatch) -> None:
    history = history_of([model_call([], "some words " * 20 + WORD * 2)])
    assert show(history, "--all").count("w" * 10) >= 1998  # `tell` would shorten one long line
    monkeypatch.setenv("COLUMNS", "60")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    lines = show(history, "--all").splitlines()
    assert max(map(len, lines)) == 60
    assert "  assistant  some words some words some words some words" in lines


def test_untrusted_text_is_escaped_in_a_terminal(show: Show) -> None:
    history = saying("".join(HARMFUL.values()) + "\nTurn 2\n  user")
    said = show(history, "--all")
    assert harmful_in(said) == []
    assert titles(said.splitlines()) == [1]
    assert "\n  user" not in said
    assert show(history, "--json").isascii()


def test_the_page_is_complete_and_self_contained(show: Show, tmp_path: Path) -> None:
    file = tmp_path / "page.html"
    assert show(reading(20), "--html", str(file)) == f"wrote 20 turns of p7_g2 to {file}\n"
    page = Page(file)
    assert page.text.count("line 30 of the file") == page.tags.count("details") == 20
    links = {value for name, value in page.attributes if name in ("href", "src")}
    assert links == {f"#{value}" for name, value in page.attributes if name == "id"}
    assert "#turn-20" in links
    assert "url(" not in page.text


def test_untrusted_text_is_escaped_on_the_page(show: Show, tmp_path: Path) -> None:
    file = tmp_path / "page.html"
    show(saying(MARKUP + "".join(HARMFUL.values())), "--html", str(file))
    page = Page(file)
    assert not {"script", "img"} & {*page.tags}
    assert page.text.count(MARKUP) > 20
    assert harmful_in(page.text) == []


def test_the_page_fits_a_phone_and_runs_no_script(show: Show, tmp_path: Path) -> None:
    """Use an iframe, because a window cannot be this narrow and the page blocks probe scripts."""
    browser = shutil.which("chromium") or shutil.which("google-chrome")
    if browser is None:
        pytest.skip("no Chromium here")
    file, frame = tmp_path / "page.html", tmp_path / "frame.html"
    show(saying(MARKUP + WORD), "--html", str(file))
    opened = file.read_text(encoding="utf-8").replace("<details>", "<details open>")
    file.write_text(opened + "<script>document.title = 'ran'</script>", encoding="utf-8")
    frame.write_text("""<iframe src="page.html" width="390" onload="
        const page = contentDocument, all = page.documentElement;
        const style = getComputedStyle(page.querySelector('header'));
        document.title = [page.title, all.scrollWidth - all.clientWidth, style.position]
    "></iframe>""")
    root = ["--no-sandbox"] if os.geteuid() == 0 else []  # Chromium needs this flag as root.
    options = [f"--user-data-dir={tmp_path / 'profile'}", "--allow-file-access-from-files"]
    command = [browser, *BROWSER, *root, *options, "--dump-dom", frame.as_uri()]
    ran = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "<title>p7_g2,0,sticky</title>" in ran.stdout


def test_atif_export_has_the_complete_rollout_or_is_refused(show: Show) -> None:
    document = json.loads(show(reading(20), "--format", "atif"))
    assert [step["source"] for step in document["steps"]] == ["user", *["agent"] * 20]
    assert document["final_metrics"]["total_completion_tokens"] == 100
    assert document["extra"]["reward"] == 0.5
    assert "--turns" in show(reading(2), "--format", "atif", "--turns", "1", code=2)
    assert "no turn" in show(reading(0), "--format", "atif", code=1)
