"""The servers of a `model` list must be replicas of one model."""

import contextlib

import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse

from quiesce import Job, JobError, cli
from quiesce.demo.processes import free_ports
from quiesce.jobs.checks.replica_check import check_replicas
from quiesce.servers.http.listening import serving
from tests.jobs.model import served

KEY = "key-of-this-test"
POLICY = {"id": "policy", "root": "/models/qwen"}
JUDGE = {"id": "judge", "root": "/models/llama"}


def listing(*models):
    async def app(scope, receive, send):
        if scope["type"] == "http":
            has_key = Request(scope).headers.get("authorization") == f"Bearer {KEY}"
            await JSONResponse({"data": models}, 200 if has_key else 401)(scope, receive, send)

    return app


def agent(_task):
    return 1.0


async def test_a_job_refuses_different_models_before_it_writes_anything(tmp_path):
    [down] = free_ports(1)
    async with serving(listing(POLICY), 0) as one, serving(listing(JUDGE), 0) as other:
        model = [f"http://127.0.0.1:{down}", f"{one}/v1", other]
        with pytest.raises(JobError, match=r"policy.*judge"):
            async with Job(tmp_path / "run", agent=agent, model=model, api_key=KEY):
                pytest.fail("The job has started.")
    assert not (tmp_path / "run").exists()


def test_a_run_refuses_different_models(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("OPENAI_API_KEY", KEY)
    tasks = tmp_path / "tasks.jsonl"
    tasks.write_text('{"n": 1}\n')
    command = ["run", str(tasks), "--out", str(tmp_path / "out"), "--agent", f"{__name__}:agent"]
    with served(listing(POLICY)) as one, served(listing(JUDGE)) as other:
        assert cli.main([*command, "--model", one, "--model", other]) == 1
    assert "judge" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("models", "warnings"),
    [
        ([POLICY, {"id": "red", "root": "/adapters/red", "parent": "policy"}], 0),
        ([POLICY | {"id": "alias"}, POLICY], 0),
        ([{"id": "policy"}], 0),
        ([], 0),
        ([POLICY | {"root": "/copy/qwen"}], 1),
    ],
)
async def test_replicas_are_accepted_although_one_is_down(caplog, models, warnings):
    [down] = free_ports(1)
    async with contextlib.AsyncExitStack() as stack:
        apps = listing(POLICY), listing(*models)
        urls = [await stack.enter_async_context(serving(app, 0)) for app in apps]
        await check_replicas([*urls, f"http://127.0.0.1:{down}"], KEY)
    assert len(caplog.records) == warnings


@pytest.mark.parametrize(("name", "is_copy"), [("/node2/qwen/", True), ("/node1/llama", False)])
async def test_copies_in_different_folders_only_get_a_warning(caplog, name, is_copy):
    async with (
        serving(listing({"id": "/node1/qwen"}), 0) as one,
        serving(listing({"id": name}), 0) as other,
    ):
        with contextlib.nullcontext() if is_copy else pytest.raises(JobError):
            await check_replicas([one, other], KEY)
    assert len(caplog.records) == is_copy
