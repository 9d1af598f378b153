"""A process that runs out of descriptors gives no reward for it, and logs one line (W50)."""

import asyncio
import contextlib
import os
import resource
import socket
import traceback
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import pytest
from starlette.responses import JSONResponse

from quiesce.participants.gym.protocol import ends
from quiesce.replay.steps import step
from quiesce.servers.http.asgi import call_buffered
from quiesce.servers.http.listening import listening
from quiesce.util import open_files
from tests.gym_world import GymHarness, until


@pytest.fixture(autouse=True)
def healthy_process(monkeypatch):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    monkeypatch.setattr(open_files, "_short_pids", set())
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@contextlib.contextmanager
def no_descriptors():
    """Leave no descriptor free in the block, and only a third of them afterwards."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    in_use = len(list(Path("/dev/fd").iterdir()))
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, in_use * 3 // 2), hard))


def grade():
    try:
        Path(os.devnull).read_bytes()
    except OSError as error:
        raise RuntimeError("The grader failed.") from error
    return 1.0


async def raises(shortage):
    with shortage():
        return grade()


async def catches(shortage):
    reward = 0.0
    with shortage():
        with contextlib.suppress(RuntimeError):
            reward = grade()
        await asyncio.sleep(0.001)
    return reward


async def catches_from_a_step(shortage):
    try:
        return await step(raises)(shortage)
    except OSError:
        return 0.0


@pytest.mark.parametrize("agent", [raises, catches, catches_from_a_step])
async def test_an_agent_gets_its_plain_reward_or_an_outage(tmp_path, agent):
    healthy = await GymHarness(tmp_path, lambda *_: agent(contextlib.nullcontext)).run()
    assert (healthy.result, healthy.error) == (await agent(contextlib.nullcontext), None)
    assert (await GymHarness(tmp_path, lambda *_: agent(no_descriptors)).run()).is_outage


async def test_code_that_exceeds_the_limit_of_its_own_sandbox_keeps_its_reward(tmp_path):
    def forbid_files():
        traceback.format_stack()  # The pool formats errors, which imports a module the first time.
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))

    @step
    def execute():
        with ProcessPoolExecutor(1, get_context("fork"), forbid_files) as sandbox:
            return sandbox.submit(os.pipe).result()

    async def agent(task, http):
        with pytest.raises(OSError, match="open files"):
            execute()
        return 0.0

    reply = await GymHarness(tmp_path, agent).run()
    assert (reply.result, reply.error) == (0.0, None)


@pytest.mark.parametrize("handler", [raises, catches])
async def test_a_tool_reports_an_outage(handler):
    async def app(scope, receive, send):
        await JSONResponse(await handler(contextlib.nullcontext))(scope, receive, send)

    healthy, _ = await call_buffered(app, {"type": "http"}, b"")
    with no_descriptors():
        starved, _ = await call_buffered(app, {"type": "http"}, b"")
    assert [ends.HEADER in dict(reply.headers) for reply in (healthy, starved)] == [False, True]


async def test_a_listener_warns_once_and_accepts_when_descriptors_are_free_again(caplog):
    def accepted(reader, writer):
        writer.close()
        has_accepted.set()

    asyncio.get_running_loop().set_exception_handler(None)  # Log errors, as outside tests.
    has_accepted = asyncio.Event()
    listener = listening("127.0.0.1", 0)
    async with await asyncio.start_server(accepted, sock=listener):
        with socket.create_connection(listener.getsockname()):
            with no_descriptors():
                await until(lambda: caplog.records)
            await has_accepted.wait()
    assert [record.exc_info for record in caplog.records] == [None]
