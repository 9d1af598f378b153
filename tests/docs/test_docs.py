"""Tests of the participant tutorial, and of the helper that runs documents."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.docs.snippets import Snippet, commands, play, prints_as_said, snippets
from tests.fresh import REPOSITORY, Fresh

DOCS = REPOSITORY / "docs"
PARTICIPANT = DOCS / "parts" / "write-a-participant.md"


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.sampled(1, among="plugins in a fresh environment")
def test_the_participant_tutorial_runs_as_documented(tmp_path: Path) -> None:
    """Every command runs as printed, in a fresh environment that has only the `testing` extra."""
    fresh = Fresh(tmp_path / "fresh")
    fresh.install("pip", f"{fresh.source}[testing]")
    folder = tmp_path / "author"
    folder.mkdir()
    play(PARTICIPANT, folder, environment={"PATH": f"{fresh.python.parent}:/usr/bin:/bin"})


# -- the reader of documents -------------------------------------------------------------------


def document(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "page.md"
    path.write_text(text)
    return path


def test_a_file_is_named_by_the_line_before_it(tmp_path: Path) -> None:
    page = document(
        tmp_path, "Put this into `a/b.py`:\n\n```python\nx = 1\n```\n\n```sh\nls\n```\n"
    )
    assert snippets(page) == [
        Snippet("python", "x = 1\n", "a/b.py", 4),
        Snippet("sh", "ls\n", None, 8),
    ]


def test_a_console_block_is_split_into_commands_and_output() -> None:
    block = Snippet("console", "$ echo a\na\n$ true\n", None, 1)
    assert [(command.line, command.prints) for command in commands(block)] == [
        ("echo a", "a\n"),
        ("true", ""),
    ]


def test_an_ellipsis_matches_any_output() -> None:
    assert prints_as_said("1 passed in 0.3s\n", "1 passed in ...\n")
    assert prints_as_said("a\nb\nc\n", "...\nc")
    assert not prints_as_said("a\nb\n", "a\n")
    assert not prints_as_said("axb", "a.b")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("```console\n$ echo a\nb\n```\n", "page.md:2: echo a"),
        ("```console\n$ false\n```\n", "page.md:2: false"),
        ("```python\nx = 1\n```\n", "neither a file nor commands"),
    ],
)
def test_an_incorrect_document_fails_with_a_clear_message(
    tmp_path: Path, text: str, said: str
) -> None:
    with pytest.raises(AssertionError, match=said):
        play(document(tmp_path, text), tmp_path)


def test_commands_can_read_the_documents_files(tmp_path: Path) -> None:
    text = "Into `a.txt`:\n\n```text\nhello\n```\n\n```console\n$ cat a.txt\nhello\n$ exit 3\n```\n"
    page = document(tmp_path, text)
    with pytest.raises(AssertionError, match="exit 3"):
        play(page, tmp_path)
    play(page, tmp_path, skip=lambda line: line.startswith("exit"))
