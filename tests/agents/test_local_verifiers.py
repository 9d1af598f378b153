"""Local rollouts in verifiers, which shares one environment and keeps each session in `state`."""

import asyncio
import random

import pytest

from quiesce import FolderStore
from quiesce.local import checkpointed, recorded
from tests.unit.participants.local.job import job_attempt

pytestmark = [pytest.mark.frameworks, pytest.mark.filterwarnings("ignore")]
TURNS = 4


@pytest.fixture
def table():
    vf = pytest.importorskip("verifiers")
    from datasets import Dataset

    @checkpointed(
        "env_response",
        session=lambda *given: given[2],
        leave_out=["client", "usage", "usage_tracker"],
    )
    class Table(vf.MultiTurnEnv):
        moves = asked = 0
        stall_at, stalled = None, asyncio.Event()

        async def env_response(self, messages, state):
            self.moves += 1
            state.setdefault("cards", []).append(random.random())
            said = [vf.UserMessage(content=f"{messages[-1].content}: {sum(state['cards'])}")]
            if len(state["cards"]) == TURNS:
                state["final_env_response"] = said
            return said

        async def get_model_response(self, state, prompt):
            return await recorded([said.content for said in prompt], self.generate)

        async def generate(self):
            if self.asked == self.stall_at:
                self.stalled.set()
                await asyncio.Event().wait()
            self.asked += 1
            said = vf.ResponseMessage(
                content=str(random.random()), finish_reason="stop", is_truncated=False
            )
            return vf.Response(id="reply", created=0, model="policy", message=said)

        async def play(self):
            asked = {"prompt": [{"role": "user", "content": "Name a card"}], "example_id": 0}
            client = vf.ClientConfig(api_base_url="http://127.0.0.1:1/v1")
            state = await self.run_rollout(asked, client, "policy", {}, state_columns=["cards"])
            return [said.content for said in state["completion"]], state["cards"], state["reward"]

    rubric = vf.Rubric([lambda state: sum(state["cards"])])
    return lambda: Table(dataset=Dataset.from_list([{"question": "?"}]), rubric=rubric)


@pytest.mark.parametrize("turns", range(TURNS))
async def test_a_rollout_resumes_with_its_state(table, tmp_path, turns, caplog):
    async with job_attempt(FolderStore(tmp_path)) as first:
        env = table()
        env.stall_at = turns
        first.play(env.play)
        await env.stalled.wait()
        await first.save()
    async with job_attempt(FolderStore(tmp_path)) as second:
        said, cards, reward = played = await second.play((env := table()).play)
        await second.save()
    assert env.asked == env.moves == TURNS - turns
    assert said[1::2] == [f"{said[2 * n]}: {sum(cards[: n + 1])}" for n in range(TURNS)]
    assert reward == sum(cards)
    async with job_attempt(FolderStore(tmp_path)) as third:
        env = table()
        assert await third.play(env.play) == played
    assert (env.asked, env.moves, caplog.messages) == (0, 0, [])
