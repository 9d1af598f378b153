"""A rerun keeps its saved turns through a tool's outage, and reaches its fallback."""

import asyncio
import math

import httpx
import pytest
from starlette.responses import JSONResponse

from quiesce.checks import virtual_time
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import wire
from quiesce.servers.runs.calls import CallSender
from tests.gym_world import code
from tests.unit.quiesce.servers.agent.retry_world import CHAT, NO_CREDIT, Network, World

TURNS = 6
TURN_S = 2.0
RIGHT = [200] * TURNS


class Searcher(World):
    """Its agent puts a search's status in each prompt. The last turn stops its first run.

    Attributes:
        tries: How often the agent sends each search.
        gap_s: The tool answers 429 to a call that follows another within this time.
        sampled: The prompts that the model has answered.
    """

    def __init__(self, root, monkeypatch, *, tries=1, gap_s=0.0, raises=False):
        super().__init__(root, "unsaved", None, raises=raises)
        self.tries = tries
        self.gap_s = gap_s
        self.sampled = []
        self.has_credit = False
        self.errors = []
        self.status = 200
        self.out_until_s = self.called_s = -math.inf
        monkeypatch.setattr(CallSender, "_probe", self._probe)

    async def _probe(self, server, *_, **__):
        if server != "tools":
            return 200 if self.has_credit else 400
        return self.status if now_s() < self.out_until_s else 200

    async def _loop(self, _, http):
        return await self._play(http)

    async def _summary(self, status):
        return ""

    async def _play(self, http, name=""):
        statuses = []
        for turn in range(TURNS):
            for _ in range(self.tries):
                if (found := await http.post("http://tools/search", json={"q": turn})).is_success:
                    break
            if self.raises:
                found.raise_for_status()
            statuses.append(found.status_code)
            prompt = f"{name}{await self._summary(found.status_code)}{statuses}"
            body = {"model": "m", "messages": [{"content": prompt}]}
            await http.post(f"http://policy{CHAT}", json=body)
        return statuses

    async def _before(self, request):
        body = await request.json()
        if "q" in body:
            return JSONResponse({}, self._search())
        if body["model"] == "summariser":
            return JSONResponse({"choices": [{"message": {"content": f"at {now_s()} "}}]})
        prompt = body["messages"][-1]["content"]
        if prompt.count(",") == TURNS - 1 and not self.has_credit:
            return JSONResponse({"error": {"message": NO_CREDIT[1]}}, NO_CREDIT[0])
        await asyncio.sleep(TURN_S)
        self.sampled.append(prompt)
        return None

    def _search(self):
        if self.errors:
            return self.errors.pop()
        if now_s() - self.called_s < self.gap_s:
            return 429
        self.called_s = now_s()
        return self.status if now_s() < self.out_until_s else 200

    async def stop_before_last_turn(self):
        assert code(await self.start())[1] == wire.NEEDS_REPAIR
        await asyncio.sleep(10)
        self.has_credit = True
        self.sampled.clear()

    def begin_outage(self, status, outage_s):
        self.status = status
        self.out_until_s = now_s() + outage_s

    async def finish(self):
        assert (await self.start(expect="recovery")).json()["result"] == RIGHT
        assert {prompt[prompt.index("[") :] for prompt in self.sampled} == {str(RIGHT)}


class Parallel(Searcher):
    async def _loop(self, _, http):
        results = await asyncio.gather(*(self._play(http, f"task {n} ") for n in range(20)))
        return max(results)


class Summarising(Searcher):
    async def _summary(self, status):
        http = httpx.AsyncClient(transport=Network(self.upstream.app))
        body = {"model": "summariser", "messages": [{"content": str(status)}]}
        reply = await http.post(f"http://elsewhere{CHAT}", json=body)
        return reply.json()["choices"][0]["message"]["content"]


@pytest.mark.parametrize("raises", [False, True])
@pytest.mark.parametrize("had_outage", [False, True])
@pytest.mark.parametrize("outage", [(502, 3), (502, 600), (503, 3), (429, 3)])
def test_an_outage_costs_a_rerun_no_turn(tmp_path, monkeypatch, outage, had_outage, raises):
    async def main():
        world = Searcher(tmp_path, monkeypatch, tries=1 + had_outage, raises=raises)
        world.errors = [503] * had_outage
        await world.stop_before_last_turn()
        world.begin_outage(*outage)
        await world.finish()

    virtual_time.run(main())


@pytest.mark.parametrize("agent", [Parallel, Summarising])
def test_other_calls_that_see_an_outage_cost_a_rerun_no_turn(tmp_path, monkeypatch, agent):
    async def main():
        world = agent(tmp_path, monkeypatch)
        await world.stop_before_last_turn()
        world.begin_outage(503, 10)
        await world.finish()

    virtual_time.run(main())


def test_a_rerun_keeps_its_turns_until_its_tool_is_repaired(tmp_path, monkeypatch):
    async def main():
        world = Searcher(tmp_path, monkeypatch)
        await world.stop_before_last_turn()
        world.begin_outage(502, math.inf)
        assert code(await world.start(expect="recovery"))[1] == wire.NEEDS_REPAIR
        world.begin_outage(502, 0)
        await world.finish()

    virtual_time.run(main())


@pytest.mark.parametrize("raises", [False, True])
def test_a_rerun_is_not_scored_for_a_rate_limit_that_its_haste_has_met(
    tmp_path, monkeypatch, raises
):
    async def main():
        world = Searcher(tmp_path, monkeypatch, gap_s=TURN_S / 2, raises=raises)
        await world.stop_before_last_turn()
        await world.finish()

    virtual_time.run(main())
