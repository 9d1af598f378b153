"""An OverlaySandbox acts as an ordinary file system, or refuses to start with a reason."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from quiesce.sandbox import SandboxError
from quiesce.sandboxes.backends import overlay
from tests.fresh import REPOSITORY
from tests.sampling import EXAMPLES
from tests.sandbox import operations
from tests.sandboxes import HELPERS, needs_bubblewrap, on_all, opened

pytestmark = needs_bubblewrap

SCRIPT = (HELPERS / "operations.py").read_text()
PATHS = st.sampled_from(
    ["a", "b", "n", "old", "old/a", "old/deep", "old/deep/b", "n/a", "n/deep", "old/n", "twin"]
)
STEPS = st.lists(
    st.tuples(st.sampled_from(list(operations.OPERATIONS)), PATHS, PATHS), min_size=3, max_size=20
)
ON_AN_OVERLAY = (
    "mkdir l u w; mount -t overlay -o userxattr,lowerdir=l,upperdir=u,workdir=w x scratch"
)
CONSTRUCT = """
import sys
from quiesce.sandbox import OverlaySandbox, SandboxError
try:
    OverlaySandbox(sys.argv[1], scratch=sys.argv[1] + "/scratch/not/yet", copy_image=False)
except SandboxError as error:
    print(error)
"""
WITHOUT_ROOT = """
import asyncio, pathlib, sys
from tests.sandboxes import opened

async def main():
    async with opened("overlay", pathlib.Path(sys.argv[1])) as lab:
        (lab.image / "a").chmod(0)
        box = await lab.start()
        await box.py("import os; os.rename('old', 'new')")
        again = await lab.start(await box.save())
        print(await again.sh("chmod 600 a; cat a new/a"), end="")

asyncio.run(main())
"""


def comparable(tree):
    """Return the listing without owners and timestamps."""
    return {path: [said[0], *said[3:5], *said[6:]] for path, said in tree.items()}


def in_a_plain_folder(folder, *scripts_and_arguments):
    return [
        json.loads(subprocess.check_output([sys.executable, "-ISc", *given], cwd=folder))
        for given in scripts_and_arguments
    ]


@settings(max_examples=EXAMPLES // 30)
@given(before=STEPS, after=STEPS)
@example(before=[("rename", "old", "n")], after=[("append", "twin", "x"), ("exchange", "n", "a")])
@example(before=[("recreate", "old", "")], after=[("rename", "old", "n"), ("link", "a", "n/a")])
def test_operations_behave_as_in_a_plain_folder_with_and_without_a_restore(before, after):
    async def check(folder):
        async with opened("overlay", folder) as lab:
            os.link(lab.image / "old/a", lab.image / "twin")
            plain = folder / "plain"
            await asyncio.to_thread(subprocess.check_call, ["cp", "-a", lab.image, plain])
            first, second = ((SCRIPT, json.dumps(steps)) for steps in (before, after))
            lister = (HELPERS / "lister.py").read_text(), "."
            began, ended, tree = in_a_plain_folder(plain, first, second, lister)
            box = await lab.start()
            assert json.loads(await box.run(lab.python, "-ISc", *first)) == began
            for one in (await lab.start(await box.save()), box):
                assert json.loads(await one.run(lab.python, "-ISc", *second)) == ended
                assert comparable(await one.tree()) == comparable(tree)

    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(check(Path(folder)))


@on_all
@pytest.mark.sampled(3)
@pytest.mark.parametrize("written", ["at the start", "at the save point"])
async def test_a_recreated_folder_can_be_renamed_after_a_restore(lab, written):
    box = await lab.start()
    untouched = await box.save()
    await box.sh("rm -r old; mkdir -p old/deep; chmod 750 old; echo new > old/a")
    state = await box.save()
    again = await lab.start(state if written == "at the start" else untouched)
    await again.sh("chmod 700 old")
    await again.put(state)
    assert await again.tree() == await box.tree()
    await again.py("import os; os.rename('old/deep', 'deep'); os.rename('old', 'new')")


def test_renaming_and_restoring_work_for_an_unprivileged_user(tmp_path):
    demoted = ["unshare", "--map-user=1234", "--map-group=1234"] * (os.geteuid() == 0)
    command = [*demoted, sys.executable, "-c", WITHOUT_ROOT, tmp_path]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.stdout == "a\nold a\n", done.stderr


@pytest.mark.parametrize(
    ("host_is", "cause"),
    [
        ("mount -t ramfs none scratch", "does not support extended"),
        ("mount -t tmpfs -o noexec none scratch", "noexec|does not support extended"),
        (ON_AN_OVERLAY, "neither on NFS nor on an overlay"),
        ("mount --bind /dev/null /proc/keys", "Parts of /proc are masked here (/proc/keys)"),
        (
            "echo 0 > /proc/sys/user/max_user_namespaces",
            "raise the sysctl user.max_user_namespaces",
        ),
    ],
    ids=["ramfs", "noexec", "overlay", "masked proc", "no namespaces"],
)
def test_an_unsupported_host_is_refused_with_the_cause(tmp_path, host_is, cause):
    """The test simulates each host in its own user and mount namespace."""
    (tmp_path / "scratch").mkdir()
    script = f'(cd "$0"; {host_is}); exec "$@"'
    own = "unshare", "--map-root-user", "--mount", "sh", "-ec", script, tmp_path
    command = [*own, sys.executable, "-c", CONSTRUCT, tmp_path]
    printed = subprocess.check_output(command, cwd=REPOSITORY, text=True)
    assert any(one in printed for one in cause.split("|")), printed


@pytest.mark.parametrize(
    ("file", "text", "cause"),
    [
        ("sys/kernel/apparmor_restrict_unprivileged_userns", "1", "Give /opt/bwrap a profile"),
        ("self/attr/apparmor/current", "docker-default (enforce)", "profile docker-default"),
        ("self/status", "Seccomp:\t2", "A seccomp filter"),
    ],
)
def test_the_error_names_the_security_module_that_refuses_namespaces(
    tmp_path, monkeypatch, file, text, cause
):
    """A test cannot load a security module, so a plain folder stands in for /proc."""
    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).write_text(f"{text}\n")
    monkeypatch.setattr(overlay, "PROC", tmp_path)
    refused = "bwrap: setting up uid map: Permission denied"
    assert cause in str(overlay.failure("/opt/bwrap", refused))
    assert cause not in str(overlay.failure("/opt/bwrap", "bwrap: Can't mkdir /usr/nowhere"))


async def test_the_image_is_not_copied_when_the_disk_is_almost_full(lab, monkeypatch):
    usage = shutil.disk_usage(lab.image)._replace(free=10_000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    with pytest.raises(SandboxError, match="no room for a copy"):
        await lab.start()
