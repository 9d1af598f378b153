"""Forks of programs."""

import asyncio
import contextlib
import json

import httpx
import pytest

from quiesce import Refused
from quiesce.participants.histories.forking import ForkPoint
from quiesce.participants.histories.runner import Runner
from quiesce.sandbox import IncompleteState
from quiesce.testing import ToolCall
from tests.program_world import ROLLOUT, TOOLS, DictSandbox, ProgramServerHarness, SplittingSandbox
from tests.unit.quiesce.sandboxes.program.support import MemorySandbox


class ForkingHarness(ProgramServerHarness):
    """Two replicas, where a rollout's result lists the commands whose effects are in its files."""

    def __init__(self, root, sandbox, **options):
        self.points = root.parent / "points"
        options = {"keep_save_points": self.points, "agents": ("agent/0", "agent/1")} | options
        super().__init__(root, sandbox, reward=self._log, run_token="run", **options)

    async def _log(self, finished):
        return {"log": finished._program.files.get("log", "").replace("fix it ", "")}

    @property
    def runner(self):
        return Runner(self.actor, self.plane, incarnation=self.store.incarnation)

    async def refusal(self, parent, turn):
        with pytest.raises(Refused) as refused:
            await self.runner.fork(parent, turn)
        assert refused.value.code == "not_forkable"
        return refused.value.detail


@pytest.mark.parametrize("kind", [DictSandbox, SplittingSandbox, MemorySandbox])
async def test_a_fork_at_each_turn_repeats_no_shared_call_or_command(root, kind):
    async with ForkingHarness(root, sandbox := kind(), turns=2) as world:
        parent = await world.runner.run({})
        requests = list(world.model.asked)
        for turn in range(4):
            world.model.asked.clear()
            sandbox.ran.clear()
            [fork] = await world.runner.fork(parent, turn)
            assert (fork.result, fork.turns, fork.parent) == (parent.result, 3, parent.rollout_id)
            assert (len(world.model.asked), len(sandbox.ran)) == (3 - turn, max(0, 2 - turn))
            assert world.model.asked[:1] == requests[turn : turn + 1]
            assert sum("shared" in key for key in fork.rows) == turn


@pytest.mark.parametrize("resume", ["replay", "handoff"])
async def test_forks_and_their_forks_have_the_files_of_their_own_history(root, resume):
    async with ForkingHarness(root, DictSandbox(), resume=resume) as world:
        parent = await world.runner.run({})
        actions = [ToolCall("bash", turn=7), ToolCall("bash", turn=8)]
        forks = await world.runner.fork(parent, 1, actions=actions)
        assert [fork.result["log"] for fork in forks] == ["1;7;3;4;", "1;8;3;4;"]
        for fork, turn, log in [(0, 3, "1;7;3;"), (1, 3, "1;8;3;"), (1, 1, "1;"), (1, 0, "")]:
            [again] = await world.runner.fork(forks[fork], turn, actions=["I give up."])
            assert again.result == {"log": log}


async def test_supplied_replies_count_toward_max_turns(root):
    async def program(box):
        with contextlib.suppress(httpx.HTTPStatusError):
            await box.talk()

    async with ForkingHarness(root, DictSandbox(program), max_turns=3) as world:
        rollout = await world.runner.run({})
        for turn, log in [(1, "1;7;3;"), (2, "1;7;7;")]:
            [rollout] = await world.runner.fork(rollout, turn, actions=[ToolCall("bash", turn=7)])
            assert rollout.result == {"limit": "max_turns", "log": log}


async def test_a_running_program_is_forked_and_continues(root):
    async with ForkingHarness(root, DictSandbox()) as world:
        await world.stop_at(3)
        [fork] = await world.runner.fork(ROLLOUT, actions=["I give up."])
        world.model.hold(3).set()
        assert (fork.result["log"], (await world.runs[0]).result["log"]) == ("1;2;", "1;2;3;4;")


async def test_a_fork_continues_after_a_restore_without_the_retained_save_points(root):
    async with ForkingHarness(root, sandbox := DictSandbox()) as world:
        point = ForkPoint.of(await world.runner.run({}), 1, [ToolCall("bash", turn=7)])
        starting = asyncio.Event()
        sandbox.hook = lambda _: starting.set() or asyncio.Event().wait()
        world.run(past=point.inherited_history(ROLLOUT, 0))
        await starting.wait()
        await world.save()
    async with ForkingHarness(root, DictSandbox(), keep_save_points=None) as world:
        assert (await world.run()).result["log"] == "1;7;3;4;"


async def test_an_action_is_streamed_to_a_program_that_streams(root):
    async def program(box):
        body = {"messages": [{"role": "user", "content": "hi"}], "tools": TOOLS, "stream": True}
        box.files["log"] = (await box.http.post("/v1/chat/completions", json=body)).text

    async with ForkingHarness(root, DictSandbox(program)) as world:
        [fork] = await world.runner.fork(await world.runner.run({}), 0, actions=["no"])
    assert fork.result["log"].startswith("data: ")
    assert json.dumps("no") in fork.result["log"]


async def test_a_turn_without_a_save_point_is_refused_with_the_turns_that_have_one(root):
    async def hook(name):
        if name == "save" and len(sandbox.ran) == 2:
            raise IncompleteState("a server is running")

    async with ForkingHarness(root, sandbox := DictSandbox()) as world:
        sandbox.hook = hook
        assert "[0, 1]" in await world.refusal(await world.runner.run({}), 2)


@pytest.mark.parametrize("pattern", ["*", "contents/*"])
async def test_a_damaged_save_point_is_refused(root, pattern):
    async with ForkingHarness(root, DictSandbox()) as world:
        parent = await world.runner.run({})
        for path in world.points.glob(pattern):
            if path.is_file():
                path.write_bytes(path.read_bytes() + b" ")
        assert "no intact save point" in await world.refusal(parent, 2)


async def test_a_fork_of_a_changed_program_is_refused(root):
    async with ForkingHarness(root, sandbox := DictSandbox(), resume="replay") as world:
        parent = await world.runner.run({})
        sandbox.program = lambda box: box.talk("something else")
        await world.refusal(parent, 2)


async def test_a_program_without_retained_save_points_is_refused(root):
    async with ForkingHarness(root, DictSandbox(), keep_save_points=None) as world:
        assert "forkable=True" in await world.refusal(await world.runner.run({}), 2)


async def test_an_unwritable_save_point_folder_prevents_only_forks(root):
    async with ForkingHarness(root, DictSandbox(), agents=["agent"]) as world:
        world.points.touch()
        await world.refusal(await world.runner.run({}), 2)
    assert world.server.counts["save_points"] == 5


async def test_external_states_are_retained_for_forks(root):
    async with ForkingHarness(root, sandbox := DictSandbox(external=True)) as world:
        await world.runner.run({})
        await world.save()
    assert (len(sandbox.kept), sandbox.forgotten) == (5, [])
