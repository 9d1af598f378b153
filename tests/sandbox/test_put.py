"""`put` reverts the files that a replay has changed, or reports a mismatch."""

import asyncio
import tempfile
from pathlib import Path

import pytest
from attrs import evolve
from hypothesis import event, given, settings
from hypothesis import strategies as st

from quiesce.sandbox import SandboxError
from tests.sampling import EXAMPLES
from tests.sandboxes import needs_bubblewrap, needs_containers, on_all, on_both, opened

PATHS = st.sampled_from(["a", "b", "n", "old", "old/a", "old/deep", "old/deep/b", "n/a", "old/n"])
OPERATIONS = st.lists(
    st.builds(
        lambda operation, p, q: operation.format(p=p, q=q),
        st.sampled_from(
            [
                "test -p {p} || echo {q} >> {p}",
                "rm -rf {p} && echo {q} > {p}",  # A write to a pipe that stays would block.
                "rm -rf {p}",
                "rm -rf {p}; mkdir -p {p}",
                "mv -T {p} {q}",
                "ln -fT {p} {q}",
                "rm -rf {p}; ln -s /workspace/{q} {p}",
                "rm -rf {p}; mkfifo {p}",
                "touch -c {p}",
                "chmod 500 {p}",
                "chmod 755 {p}",
            ]
        ),
        PATHS,
        PATHS,
    ),
    min_size=3,
    max_size=12,
)


def script(operations):
    return "".join(f"({operation}) || :\n" for operation in operations)


@on_all
@settings(max_examples=EXAMPLES // 20)
@given(before=OPERATIONS, replay=st.none() | OPERATIONS, after=OPERATIONS)
def test_any_tree_is_restored_and_put_back(kind, before, replay, after):
    async def check(folder):
        async with opened(kind, folder) as lab:
            box = await lab.start()
            await box.sh(script(before))
            state, saved = await box.save(), await box.tree()
            box = await lab.start(state)
            assert await box.tree() == saved
            await box.sh(script(replay or before))
            try:
                await box.put(state)
            except SandboxError as error:
                refused = str(error)
            else:
                refused = ""
                assert await box.tree() == saved
            event("refused" if refused else "put back")
            assert not refused or "but not in the saved run" in refused
            await box.sh(script(after))
            assert await (await lab.start(await box.save())).tree() == await box.tree()

    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(check(Path(folder)))


@on_both
async def test_put_undoes_a_replay_and_keeps_new_files_in_the_home_folder(lab):
    box = await lab.start()
    await box.sh("echo x >> a; rm b; mkdir d e; echo 1 > d/one; ln d/one d/two; echo 1 > ~/log")
    state = await box.save()
    again = await lab.start(state)
    await again.py("import os; os.setxattr('e', 'user.x', b'x')")
    await again.sh(
        "echo x >> a; echo b > b; echo 2 >> d/two; chmod 000 d; touch old/deep/new /tmp/new\n"
        "mkdir -p n/n/n; echo 2 >> ~/log; echo 3 > $TMPDIR/own"
    )
    await again.put(state)
    assert await again.tree() == await box.tree()
    assert await again.sh("cat ~/log $TMPDIR/own; test ! -e /tmp/new") == "1\n3\n"


@on_both
async def test_a_file_that_differs_only_in_its_timestamp_is_not_rewritten(lab):
    box = await lab.start()
    await box.sh("echo text > new; touch -d 2001-01-01 new")
    again = await lab.start(state := await box.save())
    born = await again.sh("touch new; stat -c '%i %w' new")
    await again.put(state)
    assert await again.tree() == await box.tree()
    assert await again.sh("stat -c '%i %w' new") == born


@on_both
async def test_changing_an_image_file_that_the_saved_run_left_alone_is_a_mismatch(lab):
    state = await (await lab.start()).save()
    for change, name in {"echo x >> a": "a", "chmod 700 old": "old", "rm -r old": "old"}.items():
        again = await lab.start(state)
        await again.sh(change)
        with pytest.raises(SandboxError, match=f"'/workspace/{name}' was changed"):
            await again.put(state)


@on_both
async def test_a_state_of_another_image_or_release_is_refused(lab):
    state = await (await lab.start()).save()
    with pytest.raises(SandboxError, match="its version is 99"):
        await lab.start(evolve(state, value={**state.value, "version": 99}))
    await lab.stop()
    (lab.image / ".git").mkdir()
    (lab.image / ".git/index").write_text("differs between two clones")
    await lab.start(state)
    await lab.stop()
    (lab.image / "old/a").write_text("of another size")
    with pytest.raises(SandboxError, match=r"the image's files in .* have changed"):
        await lab.start(state)


@needs_bubblewrap
@pytest.mark.parametrize("place", ["/home/agent/repo", "/tmp/in/repo", "/home", "/home/agent"])
async def test_the_workspace_is_put_back_wherever_it_is(tmp_path, place):
    async with opened("overlay", tmp_path, workspace=place) as lab:
        box = await lab.start()
        await box.sh("printf 1 | tee new > ~/log")
        again = await lab.start(state := await box.save())
        await again.sh("printf 2 | tee -a new added >> ~/log")
        await again.put(state)
        assert await again.sh("test ! -e added; cat new a ~/log") == "1a\n1"


@needs_containers
async def test_a_file_with_a_hard_link_in_the_home_folder_is_put_back(tmp_path):
    """Package managers create hard links to files in their caches."""
    async with opened("exec", tmp_path) as lab:
        box = await lab.start()
        await box.sh("echo 1 > ~/cached; ln ~/cached /tmp/used")
        again = await lab.start(state := await box.save())
        assert await again.sh("echo 2 >> /tmp/used; cat ~/cached") == "1\n2\n"
        await again.put(state)
        assert await again.sh("cat /tmp/used") == "1\n"


@on_all
async def test_a_replay_handles_a_folder_that_one_turn_deletes_and_a_later_one_recreates(lab):
    box, states = await lab.start(), []
    for turn in ("rm -r old", "mkdir old; echo new > old/n"):
        await box.sh(turn)
        states.append(await box.save())
    replay = await lab.start()
    for state in states:
        await replay.put(state)
    assert await replay.tree() == await box.tree()
    assert (await replay.save()).contents == states[-1].contents


async def test_a_file_that_is_linked_to_an_unsaved_template_is_replaced(lab):
    box = await lab.start()
    await box.sh("echo head > /tmp/list; touch -d 2001-01-01 /tmp/list")
    state = await box.save()
    box = await lab.start()
    await box.sh("cd /tmp; mkdir -p .quiesce; echo head > .quiesce/list; ln .quiesce/list list")
    await box.put(state)
    await box.sh("cd /tmp; test .quiesce/list -nt list")
