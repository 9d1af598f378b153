"""A job says beforehand what a crash would do (W80), and marks what it has repeated."""

import asyncio
import json
import shutil
from functools import partial

from quiesce import Job, Tool
from quiesce.cli import main
from quiesce.run.results_file import ResultsFile
from quiesce.run.rollout_result import RolloutResult
from quiesce.run.summary import BatchSummary
from quiesce.storage.upgrade import upgraded
from tests.jobs import drilled_agents, stateful_agents
from tests.jobs.agents import TOOL
from tests.jobs.model import served, until, wait_until
from tests.jobs.run_folder import SHELL, Folder
from tests.jobs.support import finish, python


async def test_the_forecast_comes_true(model, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    tasks = [{"commands": "echo 1, echo $$, echo -1"}]
    model.holds = lambda prompt, turn: "-1" in prompt
    async with Job(tmp_path, agent=drilled_agents.shell, model=model.url) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until(lambda: model.held)
        await job.save()
        forecast = {key: job.costs[key] for key in job.costs if key.startswith("would")}
        playing.cancel()
    assert forecast == {
        "would_continue": 0,
        "would_run_again": 1,
        "would_run_again/process": 1,
        "would_go_back": 0,
        "would_start_over": 0,
        "would_repeat_effects": 1,
        "would_repeat_effects/process": 1,
    }
    assert main(["status", str(tmp_path)]) == 0
    assert "1 run again: an agent loop " in capsys.readouterr().out
    model.release()
    async with Job(tmp_path, agent=drilled_agents.shell, model=model.url) as job:
        [[rollout]] = await job.play(1, tasks)
        await job.checkpoint()
        assert (rollout.ran_again, rollout.repeated_effects) == (True, True)
        assert (job.costs["turns_redone"], job.costs["turns_redone/restore"]) == (1, 1)
        assert job.costs["would_run_again"] == 0


async def test_the_forecast_names_what_it_cannot_know(model, tmp_path, capsys):
    model.holds = lambda prompt, turn: prompt.endswith("1")
    styles = ["random", "step with state", "random tool", "session named by random"]
    with served(stateful_agents.session_server()) as url:
        agent = partial(stateful_agents.play, model=model.url, server=url)
        tools = {TOOL: stateful_agents.dice, url: Tool(url=url, mode="replay")}
        async with Job(tmp_path, agent=agent, model=model.url, tools=tools) as job:
            playing = asyncio.create_task(job.play(1, [{"style": style} for style in styles]))
            await until(lambda: len(model.held) == len(styles))
            await job.save()
            keys = "would_continue", "would_run_again/tool", "may_differ/step", "may_differ/tool"
            assert [job.costs[key] for key in keys] == [3, 1, 1, 1]
            playing.cancel()
    assert main(["status", str(tmp_path)]) == 0
    assert "exactly" not in capsys.readouterr().out


async def test_a_start_over_is_logged_and_marked(model, tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    fails_once = f"mkdir {tmp_path}/once || echo 1"
    options = {"agent": drilled_agents.shell, "model": model.url, "on_error": "retry"}
    async with Job(tmp_path / "job", **options) as job:
        groups = await job.play(1, [{"commands": fails_once}, {"commands": "echo 1"}])
    assert [rollout.row["repeated_effects_at"] for [rollout] in groups] == [[0], []]
    assert "p0_g0 starts over" in caplog.text


def test_a_rollout_whose_log_is_lost_is_marked_only_if_it_had_begun(model, tmp_path):
    folder = Folder(tmp_path, model)
    folder.write([{"commands": "echo 1"}, {"commands": "echo 2"}])
    model.holds = lambda prompt, turn: True
    line = ("run", "tasks.jsonl", "--model", model.url, "--out", "out", "--concurrency", 1, *SHELL)
    with python("-m", "quiesce", *line, cwd=tmp_path) as process:
        wait_until(lambda: model.held or process.poll() is not None)
        process.kill()
        finish(process)
    model.release()
    shutil.rmtree(folder.out / ".rows")
    _, out, _ = folder.run(agent=SHELL)
    marks = [(result["ran_again"], result["repeated_effects"]) for result in folder.results()]
    assert marks == [(False, True), (False, False)]
    assert "repeated     1 rollouts" in out
    assert json.loads((folder.out / "summary.json").read_text())["repeated_effects"] == 1


def test_results_and_rows_of_an_earlier_release_get_the_new_columns(tmp_path):
    old = {"id": "p0_g0", "task_index": 0, "sample": 0, "status": "ok", "task": "{}"}
    path = tmp_path / "results.jsonl"
    path.write_text(json.dumps(old) + "\n")
    results = ResultsFile(tmp_path, BatchSummary(1))
    results.add([RolloutResult(**old | {"task_index": 1})])
    results.add([RolloutResult(**old | {"task_index": 2}, ran_again=True)])
    results.close()
    lines = list(map(json.loads, path.read_text().splitlines()))
    marks = dict.fromkeys(["ran_again", "repeated_effects", "regenerated", "went_back"], False)
    unknown = dict.fromkeys(["end", "model", "sampling", "agent_digest"], "")
    counts = dict.fromkeys(("resampled", "replies", "truncated_replies", "clock_lag_s"), 0)
    others = {"attempts": 1, "marks": "", "server_error": False, "crc32": lines[0]["crc32"]}
    assert lines[0] == old | marks | unknown | counts | others
    assert [line["ran_again"] for line in lines] == [False, False, True]
    row = upgraded("training row", {"restored_at": [2]})
    assert (row["restored_at"], row["ran_again_at"], row["repeated_effects_at"]) == ([2], [], [])
    assert row["regenerated_at"] == []
