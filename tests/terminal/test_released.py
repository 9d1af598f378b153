"""Terminals that were killed under an earlier release continue with their files and shells."""

import subprocess

import pytest

from tests.fresh import REPOSITORY
from tests.released import kept, named, unpack
from tests.released.image import load_image
from tests.released.jobs import finish_and_check
from tests.released.record_jobs import GVISOR, check_out, play_and_kill
from tests.terminal.containers import needs_podman

pytestmark = [pytest.mark.terminal, pytest.mark.timeout(600), needs_podman]


@pytest.mark.parametrize("archive", kept("terminals/*"), ids=named)
def test_a_container_continues_with_its_files(archive, tmp_path):
    load_image()
    unpack(archive, tmp_path)
    finish_and_check(tmp_path)


@pytest.mark.parametrize("release", [folder.parent.name for folder in kept("terminals")])
def test_a_shell_on_gvisor_continues_with_its_variables(release, tmp_path):
    """The release's code writes the folder now, because an archive would fit only one machine.

    A checkpoint needs the same CPU features, runsc, and build of Python and its C libraries.
    """
    if subprocess.call(["git", "cat-file", "-e", release], cwd=REPOSITORY):
        pytest.skip(f"needs a clone that has the commit {release}")
    load_image()
    check_out(release, tmp_path / "source")
    play_and_kill(GVISOR, tmp_path / "killed", tmp_path / "source")
    finish_and_check(tmp_path / "killed")
