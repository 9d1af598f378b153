"""Each method in docs/reference/install.md, run in an empty environment outside the checkout."""

from __future__ import annotations

import csv
import io
import re
import shlex
import shutil
import zipfile
from pathlib import Path

import pytest

from tests.docs.snippets import commands, prints_as_said, snippets
from tests.fresh import REPOSITORY, Fresh

pytestmark = [pytest.mark.install, pytest.mark.timeout(900)]

SHORT_DEMO = "quiesce demo --rollouts 4 --crashes 1 --interval-s 0.5 --delay-s 0.2"
OWN = ("storage.py", "fsm/__init__.py", "participants/__init__.py")


def record(wheel: Path) -> list[list[str]]:
    """Return every file of the wheel with its digest, except for RECORD itself."""
    with zipfile.ZipFile(wheel) as archive:
        name = next(name for name in archive.namelist() if name.endswith(".dist-info/RECORD"))
        rows = csv.reader(io.StringIO(archive.read(name).decode()))
        return sorted(row for row in rows if row[0] != name)


@pytest.fixture
def fresh(tmp_path: Path) -> Fresh:
    return Fresh(tmp_path / "my work")  # The space tests the quoting of printed commands.


@pytest.fixture
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The user's working directory. Demos leave their folders beside it."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    (tmp_path / "elsewhere").mkdir()
    return tmp_path / "elsewhere"


def documented(words: str) -> str:
    """Return the first command of docs/reference/install.md that contains `words`."""
    blocks = snippets(REPOSITORY / "docs" / "reference" / "install.md")
    return next(one.line for block in blocks for one in commands(block) if words in one.line)


def assert_the_advice_makes_the_demo_run(fresh: Fresh, folder: Path, source: str) -> None:
    advice = fresh.shell("quiesce demo", folder, status=2).partition("Run: ")[2]
    assert source in advice
    fresh.shell(advice, folder)
    assert "continues at turn" in fresh.shell(SHORT_DEMO, folder)


def test_from_a_checkout(fresh: Fresh, elsewhere: Path) -> None:
    fresh.shell("python -m ensurepip --default-pip", elsewhere)
    fresh.shell(documented("'.[demo]'"), fresh.source)
    shutil.rmtree(fresh.source)
    (elsewhere / "random.py").write_text("raise SystemExit('a script of the user')")
    (demo,) = commands(snippets(REPOSITORY / "docs" / "parts" / "demo.md")[0])
    output = fresh.shell(demo.line, elsewhere)
    assert prints_as_said(output, demo.prints), output
    (listing,) = re.findall("To see the snapshots: (.*)", output)
    assert "snapshot_" in fresh.shell(listing, elsewhere)


def test_from_a_git_address(fresh: Fresh, elsewhere: Path) -> None:
    url = fresh.git_url()
    fresh.shell("python -m ensurepip --default-pip", elsewhere)  # A new environment has pip.
    fresh.shell(f"REPOSITORY={url}; {documented('git+')}", elsewhere)
    assert_the_advice_makes_the_demo_run(fresh, elsewhere, "git+file://")


def test_from_a_wheel_in_an_environment_without_pip(fresh: Fresh, elsewhere: Path) -> None:
    wheel = fresh.build("--wheel", fresh.source)
    assert wheel.name in documented(".whl")
    shutil.rmtree(fresh.source)
    fresh.install(str(wheel))
    assert_the_advice_makes_the_demo_run(fresh, elsewhere, wheel.name)

    wheel.unlink()
    needs_an_extra = "python -c 'import quiesce.metrics'"
    error = fresh.shell(needs_an_extra, elsewhere, status=1)
    fresh.shell(error.rpartition("needs prometheus_client: ")[2], elsewhere)
    fresh.shell(needs_an_extra, elsewhere)


def test_the_package_does_not_clash_with_a_trainers_modules(fresh: Fresh, tmp_path: Path) -> None:
    """The sdist builds the same wheel, which does not shadow a trainer's own `storage` module."""
    wheel = fresh.build("--wheel", fresh.source)
    sdist = fresh.build("--sdist", fresh.source)
    assert record(fresh.build("--wheel", sdist)) == record(wheel)
    tops = {path.partition("/")[0] for path, *_ in record(wheel)}
    assert {name for name in tops if not name.endswith(".dist-info")} == {"quiesce"}

    fresh.install(str(wheel))
    trainer = tmp_path / "trainer"
    for name in OWN:
        (trainer / name).parent.mkdir(parents=True, exist_ok=True)
        (trainer / name).write_text("MINE = 1")
    shutil.copy(REPOSITORY / "examples" / "embed.py", trainer / "embed.py")
    program = "import storage, fsm, participants, runpy; "
    program += "assert storage.MINE == fsm.MINE == participants.MINE; "
    program += "runpy.run_path('embed.py', run_name='__main__')"
    first, second = (
        fresh.shell(f"python -c {shlex.quote(program)} root 2>log", trainer).splitlines()
        for _ in range(2)
    )
    assert first[0].startswith("from nothing")
    assert second[0].startswith("from snapshot_")
    assert second[-1] == first[-1]
