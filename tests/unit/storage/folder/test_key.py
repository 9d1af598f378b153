"""A key is the same regardless of its file's encoding and of how it is passed (F10.2)."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from quiesce import FolderStore
from quiesce.cli import main
from quiesce.storage.format import manifest
from quiesce.storage.format.manifest import normalized
from tests.crashes.saved_job import run_cli
from tests.folders import root_with

KEY = "0123456789abcdef" * 2
SAVED = [
    *(f"\ufeff{KEY}\r\n".encode(name) for name in ("utf-8", "utf-16-le", "utf-16-be", "utf-32-le")),
    *(f"{KEY}\r\n".encode(name) for name in ("utf-16-le", "utf-16-be")),
    *(form.format(KEY).encode() for form in ('"{}" \r\n', "'{}'", "“{}”", "\n {}\xa0\t\n\n \n")),
]
BINARY = [b" \x80\x81 ", b'"\x01\x02"', b"\xff\xfe\x00\xd8\x01\x02 "]


@pytest.fixture(autouse=True)
def _at_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))


def key_file(content: bytes) -> Path:
    (Path.home() / "key").touch(0o600)
    (Path.home() / "key").write_bytes(content)
    return Path("~/key")


async def saved_with(key: bytes | Path | None, name: str = "root") -> str:
    await (await root_with(Path.home() / name, 1, key=key)).close()
    return f"~/{name}"


async def test_a_key_file_gives_the_same_key_however_it_was_saved() -> None:
    root = await saved_with(key_file(SAVED[1]))
    for content in (KEY.encode(), *SAVED):
        assert run_cli(["verify", root, f"--key-file={key_file(content)}"])[0] == 0, content


def test_a_binary_key_keeps_every_byte() -> None:
    assert [normalized(key) for key in BINARY] == BINARY


async def test_a_signature_made_with_a_files_exact_bytes_stays_valid() -> None:
    for number, content in enumerate((*BINARY, *SAVED)):
        with mock.patch.object(manifest, "normalized", return_value=content.rstrip(b"\r\n")):
            root = await saved_with(b"replaced", str(number))
        assert run_cli(["verify", root, f"--key-file={key_file(content)}"])[0] == 0, content
    assert run_cli(["sign", root, "--key-file=~/key"])[0] == 0
    assert run_cli(["verify", root, f"--key-file={key_file(KEY.encode())}"])[0] == 0


async def test_a_key_that_does_not_match_is_described_and_never_printed() -> None:
    root = await saved_with(KEY.encode())
    for content, cause in {
        f"# run7\n{KEY}": "several lines",
        f"export QUIESCE_KEY={KEY}": "NAME=value",
        f'"{KEY}': "unmatched quote",
        "~/run7.key": "looks like a path",
        '""': "only blanks or quotes",
        f"{KEY}0": "signed with another key",
    }.items():
        code, output = run_cli(["verify", root, f"--key-file={key_file(content.encode())}"])
        assert (code, cause in output, KEY in output) == (1, True, False), output
    with pytest.raises(OSError, match="looks like a key") as refused:
        FolderStore(root, key=Path(KEY))
    assert KEY not in str(refused.value)


@pytest.mark.parametrize(("variable", "used"), [("other", "other"), ("", KEY), (KEY, KEY)])
async def test_store_and_command_agree_when_both_variables_are_set(
    variable: str, used: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(key_file(SAVED[0])))
    monkeypatch.setenv("QUIESCE_KEY", variable)
    root = await saved_with(None)
    assert ("differ; using QUIESCE_KEY" in caplog.text) == (used != KEY)
    assert run_cli(["verify", root])[0] == 0
    assert run_cli(["verify", root, f"--key-file={key_file(used.encode())}"])[0] == 0


def test_an_empty_variable_never_turns_signing_off(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("QUIESCE_KEY", "")
    with pytest.raises(OSError, match="set but empty"):
        FolderStore("~/root")
    with pytest.raises(SystemExit, match="2"):
        main(["list", "~/root"])
    assert capsys.readouterr().err.startswith(
        "quiesce list: QUIESCE_KEY: this environment variable"
    )
    assert main(["diagram", "save"]) == 0
