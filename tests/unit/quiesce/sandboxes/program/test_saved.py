"""A program's files in snapshots: shared, checked, pruned, and restored elsewhere."""

import asyncio
import base64
import json
import os
import shutil

import pytest

from quiesce import FolderStore
from quiesce.cli import main
from quiesce.object_store import BucketStore
from quiesce.participants.gym.saved.programs import read_part
from quiesce.storage.disk import contents
from tests.program_world import DictSandbox, ProgramServerHarness, saved_at

BIG = 1 << 18


async def writes_big_files(box):
    async def tool(turn):
        box.files["stays" if turn == 1 else "changes"] = os.urandom(BIG // 2).hex()
        return "written"

    await box.talk(tool=tool)


def stored_bytes(root):
    files = [path.stat() for path in root.glob("snapshot_*/gym/agent/*/*.log")]
    return sum({status.st_ino: status.st_size for status in files}.values())


async def test_snapshots_share_unchanged_files_and_pruning_frees_the_rest(root, monkeypatch):
    monkeypatch.setattr(contents, "SLACK_BYTES", 0)
    monkeypatch.setattr("quiesce.storage.parts.log.SEGMENT_BYTES", BIG)
    store = FolderStore(root, keep_latest=2)
    async with ProgramServerHarness(
        root, DictSandbox(writes_big_files), turns=8, store=store
    ) as world:
        sizes = [stored_bytes(root) * 3 // 4 // BIG async for _ in world.save_at_each(range(2, 9))]
        spooled = world.live().saved.point.contents._size_bytes // BIG
    assert sizes == [1, 2, 3, 3, 3, 3, 3]
    assert spooled <= 5


async def test_a_program_is_restored_from_a_bucket_on_a_machine_with_an_empty_disk(tmp_path):
    def options(machine):
        staging = tmp_path / machine / "root"
        return staging, {"store": BucketStore((tmp_path / "bucket").as_uri(), staging)}

    (tmp_path / "bucket").mkdir()
    first, second = DictSandbox(writes_big_files), DictSandbox(writes_big_files)
    root, store = options("first")
    await saved_at(root, first, 3, **store)
    shutil.rmtree(tmp_path / "first")
    root, store = options("second")
    async with ProgramServerHarness(root, second, turns=2, **store) as world:
        assert (await world.run()).replayed == 2
    assert second.boxes[-1].files == first.boxes[0].files


async def test_programs_are_restored_onto_a_different_number_of_servers(root):
    rollouts = [f"p{number}_g0" for number in range(6)]
    sandbox = DictSandbox(lambda box: box.talk(box.launch.name[:5]))
    async with ProgramServerHarness(root, sandbox, agents=("agent/0",), turns=2) as world:
        for rollout in rollouts:
            await world.stop_at(2, rollout, rollout)
        await world.save()
    async with ProgramServerHarness(root, sandbox, agents=("agent/0", "agent/1"), turns=2) as world:
        assert [(await world.run(rollout)).replayed for rollout in rollouts] == [1] * 6
    assert all(server.counts["by_replay"] for server in world.servers.values())
    assert sorted(box.files["log"] for box in sandbox.boxes[6:]) == [
        f"{rollout} 1;{rollout} 2;" for rollout in rollouts
    ]


async def test_the_cli_shows_and_verifies_saved_programs(root, capsys):
    await saved_at(root, DictSandbox(), 3, rows=True)
    assert await _command("verify", root) == 0
    assert await _command("show", root, "--json") == 0
    assert '"last_call": "call-2"' in capsys.readouterr().out


async def _command(*arguments):
    return await asyncio.to_thread(main, list(map(str, arguments)))


def other_data(records):
    records["contents"][0]["data"] = base64.b64encode(b"other").decode()


def request_from_nowhere(records):
    entry = records["journals"][0]["journal"]["entries"][2]
    entry["asked"] = json.dumps(json.loads(entry["asked"]) | {"after": 3})


DAMAGE = {
    "does not match its digest": other_data,
    "0 of 1": lambda records: records["contents"].clear(),
    "no save point": lambda records: records["save_points"].clear(),
    "does not match the model calls": lambda records: records["save_points"][0].update(
        open_calls=[2]
    ),
    "item 1 of journal entry 3": request_from_nowhere,
    "no journal": lambda r: (r["journals"].clear(), r["continuations"].clear()),
}


@pytest.mark.parametrize("said", DAMAGE)
async def test_an_inconsistent_part_is_refused(root, said):
    await saved_at(root, DictSandbox(), 3)
    records = {
        path.stem: [json.loads(line) for line in path.read_bytes().splitlines()]
        for path in root.glob("snapshot_*/gym/agent/agent/*.jsonl")
    }
    assert read_part(lambda name: iter(records[name]))[1].counts["continuations"] == 1
    DAMAGE[said](records)
    with pytest.raises(ValueError, match=said):
        read_part(lambda name: iter(records[name]))


# -- states that a service keeps -------------------------------------------------------------------


async def swept(world):
    """Return the states forgotten after the running sweep and one more have finished.

    A save starts a sweep, which runs in the background.
    """
    forgetting = world.server._state_collector
    await forgetting._task
    forgetting.sweep_soon()
    await forgetting._task
    return sorted(world.sandbox.forgotten)


async def test_a_state_is_forgotten_when_its_last_snapshot_is_pruned(root):
    """State n is the one saved at call n + 1."""
    store = FolderStore(root, keep_latest=2)
    async with ProgramServerHarness(
        root, DictSandbox(external=True), turns=5, store=store
    ) as world:
        forgotten = [await swept(world) async for _ in world.save_at_each((2, 3, 5, 6))]
    assert forgotten == [[0], [0], [0, 1, 3], [0, 1, 2, 3]]


async def test_a_new_server_forgets_the_states_that_a_dead_one_made_after_its_snapshot(root):
    sandbox = DictSandbox(external=True)
    async with ProgramServerHarness(root, sandbox) as world:
        world.model.hold(4)
        async for _ in world.save_at_each([2]):
            await swept(world)
        await world.model.until(4)
        await world.live().until_copied()
    async with ProgramServerHarness(root, sandbox) as world:
        assert await swept(world) == [0, 2, 3]
        assert (await world.run()).replayed == 1


async def test_a_state_that_no_snapshot_has_yet_is_kept(root):
    async with ProgramServerHarness(root, DictSandbox(external=True)) as world:
        await world.stop_at(2)
        assert await swept(world) == [0]


async def test_a_snapshot_whose_files_are_elsewhere_keeps_older_states(root):
    sandbox = DictSandbox(external=True)
    await saved_at(root, sandbox, 2)
    await saved_at(root, sandbox, 3)
    shutil.rmtree(min(root.glob("snapshot_*")) / "gym")  # A bucket's local copy can look like this.
    async with ProgramServerHarness(root, sandbox) as world:
        assert 1 not in await swept(world)


async def test_a_failed_request_to_forget_states_is_retried(root, caplog):
    class Failing(DictSandbox):
        async def forget(self, states):
            if not caplog.text:
                raise OSError("away")
            await super().forget(states)

    async with ProgramServerHarness(root, Failing(external=True)) as world:
        await world.stop_at(2)
        await world.save()
        assert await swept(world) == [0]
    assert "old sandbox states" in caplog.text
