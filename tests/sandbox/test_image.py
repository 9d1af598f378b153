"""Saved changes are applied only to the image that they were made on."""

import os
import subprocess

import pytest

from quiesce.sandbox import SandboxError
from quiesce.sandboxes.backends.inside import image
from tests.sandboxes import Containers, needs_bubblewrap, needs_containers, on_all, opened

pytestmark = needs_bubblewrap

SAME_SIZE_AND_TIME = "cp -p a ../was; echo A > a; touch -r ../was a"


def change(folder, script):
    subprocess.run(["sh", "-ec", script], cwd=folder, check=True)


@on_all
async def test_changed_contents_are_detected_regardless_of_size_and_time(lab):
    state = await (await lab.start()).save()
    await lab.stop()
    change(lab.image, "cp a new; mv new a")
    await lab.start(state)
    await lab.stop()
    change(lab.image, SAME_SIZE_AND_TIME)
    with pytest.raises(SandboxError, match=r"the image's files in '/workspace' have changed"):
        await lab.start(state)


@on_all
async def test_an_image_that_was_made_again_gets_its_old_times_back(lab):
    change(lab.image, "touch -d 2001-01-01 a; touch -d 2002-01-01 built")
    box = await lab.start()
    await box.sh("touch -d 2003-01-01 a")
    state = await box.save()
    for year in (2004, 2005):
        await lab.stop()
        change(lab.image, f"touch -d {year}-01-01 a built")
        box = await lab.start(state)
        assert (await box.sh("date -r a +%Y; date -r built +%Y")).split() == ["2003", "2002"]
        state = await box.save()


@pytest.mark.parametrize(
    "script", ["chmod +x a", "ln -sf b link", "mkdir empty", "echo 2 > .git/refs/main"]
)
async def test_modes_links_folders_and_commits_belong_to_the_image(lab, script):
    change(lab.image, "ln -s a link; mkdir -p .git/refs; echo 1 > .git/refs/main")
    state = await (await lab.start()).save()
    change(lab.image, script)
    with pytest.raises(SandboxError, match=r"the image's files in .* have changed"):
        await lab.start(state)


async def test_a_layer_belongs_to_the_image(tmp_path):
    (layer := tmp_path / "layer").mkdir()
    (layer / "a").write_text("a\n")
    async with opened("overlay", tmp_path, layers={"/opt/layer": layer}) as lab:
        state = await (await lab.start()).save()
        change(layer, SAME_SIZE_AND_TIME)
        with pytest.raises(SandboxError, match="in '/opt/layer'"):
            await lab.start(state)


@needs_containers
async def test_a_containers_base_image_belongs_to_the_image(tmp_path):
    class Versioned(Containers):
        version = 1

        async def create(self, name, task):
            await super().create(name, task)
            script = f"mkdir -p /opt /run; echo {self.version} > /opt/tool; echo {name} > /run/id"
            await self.exec(name, ["sh", "-ec", script], b"")
            return name

    provider = Versioned(tmp_path / "containers", tmp_path / "image")
    async with opened("exec", tmp_path, provider=provider) as lab:
        state = await (await lab.start()).save()
        await lab.start(state)
        provider.version = 2
        with pytest.raises(SandboxError, match="in '/opt/tool'"):
            await lab.start(state)


def test_a_large_part_of_a_base_image_is_identified_by_sizes_and_times(tmp_path, monkeypatch):
    monkeypatch.setattr(image, "SMALL_BYTES", 0)
    (file := tmp_path / "library").write_text("1")

    def digests():
        base = image._BaseImage()
        base.add(b"/usr/lib", {b"library": file.stat()})
        return base.digests()

    before = digests()
    assert digests() == before
    os.utime(file, (1, 1))
    assert digests()["/usr/lib"] != before["/usr/lib"]
