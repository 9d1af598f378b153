"""A restore runs the setup again, and ends with the saved files."""

import pytest
from attrs import evolve

from quiesce import Refused
from quiesce.sandbox import SandboxError
from quiesce.sandboxes.backends import processes
from tests.program_world import DictSandbox, ProgramServerHarness, saved_at
from tests.sandbox.rollouts import StartedOver, restored
from tests.sandboxes import needs_bubblewrap, on_both, opened

pytestmark = needs_bubblewrap

RANDOM = "od -An -N16 -tx8 /dev/urandom"
# This service reads `a` and opens `b` at startup, then answers one request with both contents.
SERVICE = """mkfifo /tmp/in /tmp/out
( (exec 3<b; a=$(cat a); echo; exec >&-; read x </tmp/in; echo $a $(cat <&3) >/tmp/out) &) | cat
"""
ASK = "echo >/tmp/in; cat /tmp/out"


@on_both
@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", ["replay", "handoff"])
async def test_a_setup_that_is_not_idempotent_has_its_effect_once(lab, way):
    entry = "sh -ec 'mkdir build ~/data; rm -r b old; echo s | tee -a a ~/.profile >> /dev/shm/log'"
    steps = ["echo 1 | tee -a a >> ~/.profile", "rmdir ~/data; mkdir -p old/deep"]
    check = "cat a ~/.profile /dev/shm/log; ls ~; find b build old 2>/dev/null"
    expected = 2, "a\ns\n1\ns\n1\ns\nbuild\nold\nold/deep\n"
    assert await restored(lab, steps, check, entry=entry, resume=way) == expected


async def test_a_setup_that_changes_only_hidden_files_has_its_effect_once(lab):
    first = "echo s >> ~/.profile; touch ~/.gone"
    steps, check = ["echo 1 >> ~/.profile; rm ~/.gone"], "cat ~/.profile; ls -A ~"
    assert await restored(lab, steps, check, first=first) == (1, "s\n1\n.profile\n.tmp\n")


async def test_a_setup_server_restarts_on_the_files_that_it_first_saw(lab):
    assert await restored(lab, ["echo new > a"], f"{ASK}; cat a", entry=SERVICE) == (
        1,
        "a b\nnew\n",
    )


async def test_files_written_by_a_random_setup_are_restored(lab):
    steps = ["cp secret answer"]
    assert await restored(lab, steps, "cmp secret answer", entry=f"{RANDOM} > secret") == (1, "")


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("entry", "why"),
    [
        (f"{RANDOM} > token; {SERVICE}", "wrote '/workspace/token' differently"),
        ("export WORK=$(mktemp -d)", "the variable WORK another value"),
        ("(cd $(mktemp -d); setsid -f sleep 600 >/dev/null 2>&1)", "'sleep' does not run, or has"),
    ],
    ids=["file", "variable", "process"],
)
async def test_a_random_setup_whose_processes_remember_it_starts_over(lab, entry, why, monkeypatch):
    monkeypatch.setattr(processes, "RESTORE_S", 1.0)
    with pytest.raises(StartedOver, match=why):
        await restored(lab, ["true"], entry=entry, resume="replay")


async def test_a_log_of_the_setup_may_differ_in_its_times(lab):
    entry = "(date +%s.%N; exec setsid -f sleep 600) > /tmp/log 2>&1"
    check = "readlink /proc/$(pgrep -x sleep)/fd/1"
    assert await restored(lab, ["true"], check, entry=entry) == (1, "/tmp/log\n")


async def test_settings_that_contain_the_models_url_get_the_new_url(lab):
    entry, files = "echo $OPENAI_BASE_URL > url", {"~/.url": "{url}/v1\n", "~/.edited": "given\n"}
    # Only the program knows its URL, so it writes that down when it exits.
    write = "print(os.environ['OPENAI_BASE_URL'], file=open('/tmp/url', 'w'), flush=True)"
    first = f"py:import atexit; atexit.register(lambda: {write})"
    check = "cmp /tmp/url url; cmp ~/.url /tmp/url; cat ~/.edited"
    steps = ["echo edited >> ~/.edited"]
    kept = await restored(lab, steps, check, entry=entry, first=first, files=files, crashes=2)
    assert kept == (1, "given\nedited\n")


async def test_files_that_the_program_has_open_stay_connected_to_it(lab):
    first = "py:import atexit; log = open('log', 'a', 1); atexit.register(print, 3, file=log)"
    steps = ["py:print(1, file=log)", "echo 2 >> log"]
    assert await restored(lab, steps, "cat log", first=first) == (2, "1\n2\n3\n")


async def test_a_file_written_by_a_built_in_tool_and_removed_by_a_command_stays_removed(lab):
    steps = ["py:open(os.environ['HOME'] + '/draft', 'w').close()", "rm ~/draft"]
    assert await restored(lab, steps, "ls ~") == (2, "")


async def test_nothing_is_saved_if_the_setup_could_not_be_recorded(tmp_path):
    async with opened("overlay", tmp_path, max_bytes=1000) as lab:
        entry = "head -c 2000 /dev/urandom > large"
        assert await restored(lab, ["rm large", "true"], "test ! -e large", entry=entry) == (0, "")


async def test_a_server_is_not_trusted_when_a_format_1_state_does_not_describe_it(lab):
    state = await (await lab.start()).save()
    value = {"version": 1, "image": state.value["image"], "pages": state.value["pages"]}
    script = "setsid -f sleep 654; exec sleep 655"
    box = await lab.start(old := evolve(state, value=value), ["env", "-i", "sh", "-c", script])
    await box.sh("until pgrep -f '^sleep 655'; do :; done")
    with pytest.raises(SandboxError, match="does not say what state 'sleep 654' had"):
        await box.put(old)


async def test_a_setup_command_is_not_confused_with_an_identical_later_one(tmp_path):
    root = tmp_path / "root"
    printed = []

    async def program(box):
        await box.sh("status")
        await box.talk(tool=lambda _: status(box))

    async def status(box):
        printed.append((box.start, said := await box.sh("status")))
        return said

    sandbox = DictSandbox(program)
    await saved_at(root, sandbox, 2)
    await saved_at(root, sandbox, 3)
    async with ProgramServerHarness(root, sandbox, turns=2) as world:
        await world.run()
    assert [said for start, said in printed if start == 2] == ["#2", "#4"]
    assert len(sandbox.ran) == 5  # Three setups and two turns ran.


async def test_an_older_snapshot_that_recorded_a_process_left_running_starts_over(tmp_path):
    root = tmp_path / "root"

    async def leaves():
        return "p 11\nsleep, nodex 1\n0"

    sandbox = DictSandbox(lambda box: box.talk(tool=lambda _: box.sh("serve &", leaves)))
    await saved_at(root, sandbox, 2)
    async with ProgramServerHarness(root, sandbox) as world:
        with pytest.raises(Refused, match=r"left running \(sleep, node\)"):
            await world.run()
