"""Every cause of failure through every entry point, with real worker processes."""

import asyncio
import json
from typing import NamedTuple

import pytest
from starlette.responses import JSONResponse

from quiesce import Job, Refused, SetupError, Tool
from tests.jobs.causes import CAUSES, STOPS
from tests.jobs.model import Model
from tests.jobs.support import finish, python

AGENT = "tests.jobs.troubled_agent:play"
TASKS = 8
TIMEOUT_S = 8
ERRORS = {
    "limited": (429, "rate_limit_exceeded", "Rate limit reached."),
    "busy_judge": (503, "overloaded_error", "Overloaded"),
    "bad_key": (401, "invalid_api_key", "Incorrect API key provided."),
    "no_credit": (400, "invalid_request_error", "Your credit balance is too low."),
    "overflow": (400, "context_length_exceeded", "The maximum context length is 64 tokens."),
}


class Ended(NamedTuple):
    end: str
    reward: float | None
    turns: int
    attempts: int
    error: str


class World:
    def __init__(self, folder, cause, model, judge):
        self.folder = folder
        self.cause = cause
        self.model = model
        self.judge = judge
        self.flag = folder / "flag"
        self.parents = []
        self.refusals = 0
        urls = {"model": model.url, "judge": judge.url, "flag": str(self.flag)}
        self.tasks = [
            {"name": f"t{n}", "does": cause.does * (n == 0 or cause.end == STOPS), **urls}
            for n in range(TASKS)
        ]
        (judge if cause.does == "busy_judge" else model).refuse = self._refuse

    def _refuse(self, request):
        error = ERRORS.get(request.headers.get("x-does"))
        if not (error and self.flag.exists()) or (self.cause.end == "result" and self.refusals):
            return None
        self.refusals += 1
        status, code, message = error
        return JSONResponse({"error": {"type": code, "code": code, "message": message}}, status)

    def job(self, entry):
        return Job(
            self.folder / "out",
            agent=AGENT,
            model=self.model.url,
            tools={"judge": Tool(url=self.judge.url, mode="stateless")},
            tasks=self.tasks if entry == "stream" else None,
            timeout_s=TIMEOUT_S if self.cause.end == "timeout" else None,
            on_error="retry" if entry == "retry" else "return",
            max_start_overs=1,
        )

    async def play(self, entry):
        if entry == "run":
            return await asyncio.to_thread(self._run)
        async with self.job(entry) as job:
            if entry == "stream":
                groups = await anext(job.stream(TASKS))
            elif entry == "evaluate":
                groups = await job.evaluate(self.tasks)
            elif entry == "fork":
                groups = await asyncio.gather(*(job.fork(it, 1) for [it] in self.parents))
            else:
                groups = await job.play(1, self.tasks)
        ended = []
        for [it] in sorted(groups, key=lambda group: group[0].task["name"]):
            assert sum(sum(trajectory.mask) for trajectory in it.trajectories) == it.turns
            ended.append(Ended(it.end, it.row.get("reward"), it.turns, it.attempts, it.error or ""))
        return ended

    def _run(self):
        (self.folder / "tasks.jsonl").write_text("".join(f"{json.dumps(t)}\n" for t in self.tasks))
        line = (
            f"-m quiesce run tasks.jsonl --out out --agent {AGENT} --model {self.model.url} "
            f"--tool judge={self.judge.url} --tool-mode judge=stateless"
        ) + f" --timeout {TIMEOUT_S}" * (self.cause.end == "timeout")
        with python(*line.split(), cwd=self.folder) as process:
            code, _, err = finish(process)
        if code not in (0, 3):
            raise SetupError("", err)
        rows = map(json.loads, (self.folder / "out/results.jsonl").read_text().splitlines())
        return [Ended(*map(row.get, Ended._fields)) for row in sorted(rows, key=lambda r: r["id"])]


@pytest.mark.sampled(8)
@pytest.mark.parametrize("entry", ["play", "retry", "stream", "evaluate", "fork", "run"])
@pytest.mark.parametrize("cause", CAUSES, ids=lambda cause: cause.does)
async def test_a_cause_means_the_same_at_every_entry_point(tmp_path, model, cause, entry):
    with Model().running() as judge:
        world = World(tmp_path, cause, model, judge)
        if entry == "fork":
            async with world.job(entry) as job:
                world.parents = await job.evaluate(world.tasks)
            model.calls.clear()
        world.flag.touch()
        if entry == "retry" and cause.is_resampled:
            with pytest.raises(Refused, match="task 0 of step 1"):
                await world.play(entry)
            assert model.calls["t0", 0] == 2
            return
        if cause.does == "bug" and entry not in ("retry", "run"):  # It follows a turn.
            assert {it.end for it in await world.play(entry)} == {"agent_error"}
            return
        if cause.end == STOPS:
            with pytest.raises(SetupError, match=cause.words):
                await world.play(entry)
            world.flag.unlink()
        first, *others = await world.play(entry)
    if cause.end in ("result", STOPS):
        others.append(first)
    else:
        assert first[:4] == (cause.end, None, 1 if cause.end == "task_error" else 2, 1)
        assert cause.words in first.error
    assert {it[:3] for it in others} == {("result", 1.0, 2)}
    assert len(others) >= TASKS - 1
    assert bool(world.refusals) == (cause.does in ERRORS)
    if (entry, cause.does) != ("retry", "bug"):  # The first failures look like the agent's own.
        # A stop may interrupt a first call whose reply is on its way.
        assert not {name for name, turn in model.repeated if turn or cause.end != STOPS}
