"""Which demo runs, given the flags and the installed packages."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from attrs import fields

from quiesce.cli import demo, main
from quiesce.demo.options import Options
from tests.fresh import REPOSITORY

Output = pytest.CaptureFixture[str]


def started(arguments: str, absent: str = "") -> Options | None:
    """Run `quiesce demo` without the `absent` modules. Return its options, or None on misuse."""
    shown: list[Options] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(demo.importlib.util, "find_spec", lambda name: name not in absent.split())
        patch.setattr(demo, "_show", lambda options, _: shown.append(options) or 0)
        assert main(["demo", *arguments.split()]) == (0 if shown else 2)
    return shown[0] if shown else None


@pytest.mark.parametrize(
    ("absent", "options"),
    [
        ("", Options()),
        ("torch", Options(data_plane="memory")),
        ("xllamacpp", Options(policy="scripted")),
        ("torch xllamacpp", Options(policy="scripted", data_plane="memory")),
    ],
)
def test_a_demo_without_flags_uses_the_installed_packages(
    absent: str, options: Options, capsys: Output
) -> None:
    assert started("", absent) == options
    notice = capsys.readouterr().err
    assert notice.count("\n") == bool(absent)
    assert ("--data-plane memory" in notice) == ("tq]" in notice) == ("torch" in absent)
    assert ("[llm" in notice) == ("xllamacpp" in absent)


@pytest.mark.parametrize("absent", ["ray", "huggingface_hub"])
def test_the_flags_of_make_demo_never_fall_back(absent: str, capsys: Output) -> None:
    makefile = (REPOSITORY / "Makefile").read_text()
    (flags,) = re.findall(r"\ndemo:.*\n.*quiesce demo (.*)\$\(ARGS\)", makefile)
    assert started(flags, absent) is None
    assert f"needs {absent}. Run: " in capsys.readouterr().err


def test_a_chosen_model_is_never_ignored() -> None:
    assert started("--llm my/model") == Options(llm="my/model")
    assert started("--llm my/model", "xllamacpp") is None
    assert started("--llm my/model --policy scripted") is None


def test_a_wrong_path_is_refused_before_the_start(tmp_path: Path, capsys: Output) -> None:
    (tmp_path / "notes").touch()
    assert started(f"--folder {tmp_path}/notes") is None
    assert "notes is not a" in capsys.readouterr().err


def test_the_help_lists_every_option(capsys: Output) -> None:
    with pytest.raises(SystemExit):
        main(["demo", "--help"])
    listed = re.findall(r"(?m)^  --([\w-]+)", capsys.readouterr().out)
    assert set(listed) == {"folder", *(one.name.replace("_", "-") for one in fields(Options))}
