"""Arbitrary files are restored exactly, or the save fails with an error that names them."""

import ast
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from quiesce.sandbox import OverlaySandbox, SandboxError
from quiesce.sandboxes.backends import workspace
from quiesce.sandboxes.backends.inside import files
from tests.fresh import REPOSITORY
from tests.sandboxes import Containers, needs_containers, on_all, on_both, opened

STRANGE = r"""
printf x > $'not\xfftext'; printf y > $'new\nline'; printf z > ./-rf; mkdir $'\xfe d'; : > empty
printf x > "$(printf 'n%.0s' {1..255})"
printf secret > closed; chmod 000 closed
mkdir -p shut/in read-only; echo x > shut/in/f; echo y > read-only/f
chmod 000 shut; chmod 555 read-only
cp /bin/true setuid; chmod 6755 setuid; mkdir sticky; chmod 1777 sticky
echo one > one; ln one two; mkdir far; ln one far/three; ln b of-image
mkfifo -m 640 fifo; ln -s nowhere dangling; ln -s $'\xff' strange-link; ln -s . loop
head -c 2500000 /dev/urandom > large; head -c 1500000 /dev/zero >> large
echo x > early; touch -d 1960-01-01 early; echo x > late; touch -d '2300-01-01 0:0:0.123456789' late
mkdir -p "$(printf 'd/%.0s' {1..100})"
echo t > /tmp/t; echo h > ~/h; chmod 750 .
"""
MORE_STRANGE = r"""
import os, socket
os.setxattr("a", b"user.\xff", b"\0\xff"); os.setxattr("old", "user.folder", b"")
socket.socket(socket.AF_UNIX).bind("socket")
"""
OF_THE_IMAGE = {
    "deleted": "rm -r old a",
    "made again": "rm -r old; mkdir -p old/deep; echo new > old/deep/c",
    "renamed": "mv old new; mv a new/moved",
    "swapped": "rm -r old a; echo file > old; mkdir a; echo x > a/b",
    "linked": "mv old/deep elsewhere; rm -r old b; ln -s elsewhere old; ln -s a b",
    "closed": "echo x > old/deep/c; chmod 500 old/deep; chmod 000 old; chmod 600 a",
    "same size and time": "cp -p a was; printf A | dd of=a conv=notrunc; touch -r was a",
}


@on_all
async def test_unusual_files_are_restored_exactly(lab):
    box = await lab.start()
    await box.sh(STRANGE)
    await box.py(MORE_STRANGE)
    again = await lab.start(await box.save())
    assert await again.tree() == await box.tree()
    joined = "echo two >> two; echo c >> b; cat far/three of-image /tmp/t ~/h; test -S socket"
    assert await again.sh(joined) == "one\ntwo\nb\nc\nt\nh\n"


@on_all
@pytest.mark.sampled(4)
@pytest.mark.parametrize("change", OF_THE_IMAGE)
async def test_changes_to_the_images_files_are_restored(lab, change):
    box = await lab.start()
    await box.sh(OF_THE_IMAGE[change])
    state = await box.save()
    again = await lab.start(state)
    assert await again.tree() == await box.tree()
    assert (await again.save()).contents == state.contents
    assert (lab.image / "a").read_text() == "a\n"


@on_both
@pytest.mark.sampled(1)
async def test_a_path_deeper_than_the_recursion_limit_is_restored_and_removed(lab):
    box = await lab.start(env={"DEEP": "d/" * 1010})
    before = await box.save()
    await box.sh("mkdir -p /tmp/$DEEP; echo x > /tmp/$DEEP/f")
    again = await lab.start(await box.save())
    assert await again.sh(f"cat /tmp/{'d/' * 1010}f") == "x\n"
    await again.put(before)
    await again.sh("test ! -e /tmp/d")


@on_both
async def test_links_out_of_the_tree_reach_no_file_of_the_host(lab, tmp_path):
    (host := tmp_path / "host").mkdir()
    (host / "a").write_text("of the host")
    box = await lab.start()
    await box.sh(f"rm -r old a; ln -s {host} old; ln -s {host}/a a; mkdir d; echo x > d/a")
    state = await box.save()
    again = await lab.start(state)
    await again.sh(f"rm -r d; ln -s {host} d")
    await again.put(state)
    assert await again.tree() == await box.tree()
    await lab.stop()
    assert [(file.name, file.read_text()) for file in host.iterdir()] == [("a", "of the host")]
    assert not [digest for digest in state.contents if b"of the host" in lab.contents.get(digest)]


@on_both
async def test_a_sparse_file_saves_compactly_and_stays_sparse(lab):
    box = await lab.start()
    await box.sh("truncate -s 1T holes; echo x | dd of=holes bs=1G seek=500 conv=notrunc")
    state = await box.save()
    assert sum(len(lab.contents.get(digest)) for digest in state.contents) < 1000
    look = "stat -c '%s %b' holes; dd if=holes bs=1 skip=500G count=2 status=none"
    size, blocks, byte = (await (await lab.start(state)).sh(look)).split()
    assert (int(size), byte) == (1 << 40, "x")
    assert int(blocks) < 1000


@on_both
async def test_saves_fail_and_name_an_unsavable_file_until_it_is_removed(kind, tmp_path):
    refused = {
        "mknod /tmp/device c 0 0": "'/tmp/device': a device cannot be saved",
        "head -c 5000 /dev/zero > /tmp/huge": "of 4000; the largest new one is '/tmp/huge'",
        "cd /tmp; for _ in {1..30}; do mkdir $N; cd $N; done": "/tmp/n{200}.*name too long",
    }
    async with opened(kind, tmp_path, max_bytes=4000) as lab:
        box = await lab.start(env={"N": "n" * 200})
        await box.sh("echo kept > kept")
        for make, why in refused.items():
            await box.sh(make)
            with pytest.raises(SandboxError, match=why):
                await box.save()
            await box.sh("rm -rf /tmp/{device,huge,$N}")
        assert await (await lab.start(await box.save())).sh("cat kept") == "kept\n"


@on_all
async def test_only_changed_files_are_read(lab, monkeypatch):
    read, keep = [], workspace._store_chunks
    monkeypatch.setattr(
        workspace, "_store_chunks", lambda asked, *more: (read.extend(asked), keep(asked, *more))
    )
    box = await lab.start()
    await box.sh("cat a b; echo x > new; head -c 3000000 /dev/urandom > large")
    first = await box.save()
    assert {path for path, _, _ in read} == {"/workspace/new", "/workspace/large"}
    while read:  # A file is reread for as long as its timestamps might hide a change.
        read.clear()
        assert await box.save() == first
    await box.sh("echo x >> large")
    second = await box.save()
    assert {path for path, _, _ in read} == {"/workspace/large"}
    assert len(second.contents - first.contents) == 2  # The file's last chunk and its page.


@pytest.mark.parametrize("ctime_ns", [7_000_000_001, 7_000_000_000], ids=["fine", "seconds"])
def test_a_change_within_one_tick_of_the_clock_is_seen(tmp_path, ctime_ns):
    """Such a change does not alter the file's stat result."""
    (tmp_path / "file").write_text("x")
    real = os.lstat(tmp_path / "file")
    status = SimpleNamespace(**{n: getattr(real, n) for n in dir(real) if n.startswith("st_")})
    status.st_ctime_ns = ctime_ns

    def pages_after(waited_ns):
        return files.pages([(bytes(tmp_path / "file"), status, "")], {}, ctime_ns + waited_ns, {})

    within_ns = 3_000_000 if ctime_ns % 10 else 900_000_000
    assert pages_after(within_ns) != pages_after(10**10) == pages_after(10**11)


@needs_containers
async def test_owners_are_restored_and_missing_folders_are_created(tmp_path):
    async with opened("exec", tmp_path, folders="/opt/new") as lab:
        box = await lab.start()
        await box.sh("cd /opt/new; touch f; ln -s f l; chown -h 12:34 f l; chmod 4755 f")
        again = await lab.start(await box.save())
        assert await again.tree("/opt/new") == await box.tree("/opt/new")


@needs_containers
async def test_a_container_without_root_is_saved_but_records_no_commands(tmp_path, monkeypatch):
    """The container's user can neither enter this Python's folder nor write to its home folder."""
    monkeypatch.setattr("tests.sandboxes.PYTHON", Path("/usr/bin/python3"))
    if not os.access("/usr/bin/python3", os.X_OK):
        pytest.skip("needs root and a Python of the system")
    provider = Containers(tmp_path / "containers", tmp_path / "image", user=1234)
    async with opened("exec", tmp_path, provider=provider, record_commands=False) as lab:
        box = await lab.start()
        await box.sh("mkdir ~/shut; echo x > ~/shut/f; chmod 555 ~/shut")
        state = await box.save()
        assert await (await lab.start(state)).sh("cat /tmp/shut/f; id -u") == "x\n1234\n"
        assert not box.program.records_commands
        await box.sh("chmod 000 ~/shut")
        with pytest.raises(SandboxError, match="'/tmp/shut': Permission denied"):
            await box.save()


@pytest.mark.parametrize("other", ["geteuid", "getegid"])
def test_an_image_that_no_program_could_change_on_an_overlay_is_refused(
    tmp_path, monkeypatch, other
):
    monkeypatch.setattr(os, other, lambda: 4321)
    with pytest.raises(ValueError, match="belongs to another user or group"):
        OverlaySandbox(tmp_path, copy_image=False)


def test_the_scripts_inside_have_the_syntax_of_the_oldest_python():
    for script in (REPOSITORY / "quiesce/sandboxes/backends/inside").glob("*.py"):
        ast.parse(script.read_text(), feature_version=(3, 8))
