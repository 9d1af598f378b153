"""Crashes an agent loop whose model never repeats a reply."""

from __future__ import annotations

import asyncio
import functools

from quiesce.checks import virtual_time
from quiesce.replay.context import current_run
from quiesce.storage.journal.unrecorded import CONNECTION, EVENT, PROCESS
from tests.gym_protocol import reply_of
from tests.gym_world import GymHarness, fence
from tests.harness.model import MockModel, choice

MODEL_S = 10


def numbering_model(prompts):
    """Return a slow model whose every reply is a new number, which is also its token."""

    def reply(body):
        number = len(prompts)
        prompts.append(body["messages"][0]["content"])
        return choice(str(number), number)

    return MockModel(reply, before=lambda _: asyncio.sleep(MODEL_S))


async def chat(http, prompt):
    body = {"messages": [{"role": "user", "content": str(prompt)}]}
    reply = await http.post("http://policy/v1/chat/completions", json=body)
    return int(reply.json()["choices"][0]["message"]["content"])


class Crashes:
    """Plays `agent(http, life)`, and saves and restores it after each of these times."""

    new_model = staticmethod(numbering_model)

    def __init__(self, root, agent, *after_s, kind=PROCESS, down_s=0, options=(), **tools):
        self._down_s = down_s
        self._options = dict(options)
        self._agent = agent
        self._kind = kind
        self._rows = {}
        virtual_time.run(self._play(root, after_s, tools))

    async def _loop(self, life, task, http):
        if self._kind in (CONNECTION, EVENT):
            current_run().note_own_io("does its own I/O", self._kind)
        elif self._kind:
            current_run().note_unrecorded(self._kind, "does its own I/O")
        return await self._agent(http, life)

    async def _play(self, root, after_s, tools):
        self.prompts = []
        counts = {}  # of a tool that outlives the crash
        saved = None
        expect = {}
        is_unsaved = tools == {"codec": None}
        agent = {
            "unsaved_tools": frozenset({"tools"} if is_unsaved else ()),
            **self._options,
        }
        for life, limit_s in enumerate([*after_s, None]):
            model = self.new_model(self.prompts)
            loop = functools.partial(self._loop, life)
            world = GymHarness(root, loop, model, agent=agent, agents_rerun=is_unsaved, **tools)
            world.counter.counts = counts if tools else {}
            world.sink.rows = self._rows
            if saved:
                await world.stage(fence(1, life + 1), *saved)
                await world.release(fence(1, life + 1))
            began_s = asyncio.get_running_loop().time()
            run = world.start("p0_g0", task={}, attempt_index=life, incarnation=life + 1, **expect)
            await asyncio.wait([run], timeout=limit_s and limit_s + 0.01)
            if run.done():
                break
            self.prompts = list(self.prompts)  # The model may still finish the calls in flight.
            saved = await world.save(fence(2, life + 1), drain="none")
            [line] = saved[1]["agent"].continuations
            expect = {"expect": "continuation", "expect_call": line.last_committed_model_call_id}
            for server in world.servers.values():
                server.activate(life + 2)
            await world.release(fence(2, life + 1))
            await run
            await asyncio.sleep(self._down_s)
        self.took_s = asyncio.get_running_loop().time() - began_s
        self.response = run.result()
        self.applied = len(world.counter.applied)

    @property
    def reply(self):
        reply = reply_of(self.response)
        assert reply.error is None
        return reply

    @property
    def tokens(self):
        return [token for key in self.reply.rows for token in self._rows[key]["token_ids"]]
