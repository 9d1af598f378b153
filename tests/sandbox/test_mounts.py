"""Either every file in a sandbox is saved, wherever it is, or there is no save point."""

import os

import pytest

from quiesce.sandbox import IncompleteState
from tests.sandbox.rollouts import restored
from tests.sandboxes import Containers, needs_bubblewrap, needs_containers, on_both, opened

pytestmark = needs_bubblewrap


def with_volume(tmp_path, **options):
    (volume := tmp_path / "volume").mkdir()
    provider = Containers(
        tmp_path / "containers", tmp_path / "image", ["--bind", f"{volume}:/data"]
    )
    return opened("exec", tmp_path, provider=provider, **options)


@needs_containers
async def test_changes_to_a_containers_system_folders_are_restored(tmp_path):
    """The host's /usr is too large to list in a test, apart from one folder."""
    ignored = [f"/usr/{name}" for name in os.listdir("/usr") if name != "sbin"]
    change = "mkdir -p /var/lib/x; echo 1 | tee /var/lib/x/f > /usr/sbin/new; rm /usr/sbin/chroot"
    async with opened("exec", tmp_path, ignore_paths=ignored) as lab:
        check = "cat /var/lib/x/f /usr/sbin/new; test ! -e /usr/sbin/chroot || echo back"
        assert await restored(lab, [change, "true"], check) == (2, "1\n1\n")


async def test_files_in_shared_memory_are_restored(lab):
    assert await restored(lab, ["echo 1 >> /dev/shm/f", "true"], "cat /dev/shm/f") == (2, "1\n")


@on_both
async def test_a_file_that_is_not_saved_prevents_save_points_until_it_is_gone(lab):
    box = await lab.start()
    await box.sh("echo x > /dev/null; echo x > /dev/stray")
    with pytest.raises(IncompleteState, match="'/dev/stray'"):
        await box.save()
    await box.sh("rm /dev/stray")
    await box.save()


async def test_a_setup_file_in_an_unsaved_location_is_written_again(lab):
    steps = ["true", "echo 2 >> /dev/own", "true"]
    assert await restored(lab, steps, "cat /dev/own", entry="echo 1 > /dev/own") == (2, "1\n2\n")


async def test_a_replay_that_leaves_a_file_in_an_unsaved_location_falls_back_to_handoff(lab):
    steps = ["py:open('/dev/stray', 'w').close()", "rm /dev/stray"]
    assert await restored(lab, steps, "ls /dev | grep stray") == (2, "")


@needs_containers
async def test_a_volume_is_watched_because_others_may_share_it(tmp_path):
    async with with_volume(tmp_path) as lab:
        box = await lab.start()
        await box.sh("touch /data/f")
        with pytest.raises(IncompleteState, match="'/data/f'"):
            await box.save()


@needs_containers
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("options", "listed"),
    [({"folders": "/data"}, "f\n"), ({"ignore_paths": ["/usr", "/data"]}, "")],
)
async def test_a_volume_can_be_saved_or_ignored(tmp_path, options, listed):
    async with with_volume(tmp_path, **options) as lab:
        box = await lab.start()
        await box.sh("touch /data/f")
        state = await box.save()
        (tmp_path / "volume/f").unlink()
        assert await (await lab.start(state)).sh("ls /data") == listed
