"""Real servers get SIGTERM (S21). Their grace period is an hour, so a needless wait times out."""

import asyncio
import contextlib
import json
import signal

import httpx
import pytest

from quiesce import AsyncBarrier, Config, Engine, FolderStore, Saved
from quiesce.controller import (
    Controller,
    DataPlanePart,
    ListLoader,
    MemoryDataPlane,
    RlController,
    RolloutPump,
)
from quiesce.demo.processes import free_ports
from quiesce.gym import Gym, GymCoordinator, GymServer, receiving, serve
from quiesce.participants.gym.client.client import cancel_all
from quiesce.participants.gym.protocol import shutdown
from tests.integration.sigterm_server import TOKEN
from tests.jobs.model import Model
from tests.jobs.support import python, saved_turns

NAMES = "agent", "policy"
HANG_S = 100

pytestmark = pytest.mark.timeout(300)


def no_notice():
    return None


async def until(condition):
    # pytest's own timeout does not end an async test whose fixture is async too.
    async with asyncio.timeout(HANG_S):
        while not await condition():  # noqa: ASYNC110  the state is in other processes
            await asyncio.sleep(0.02)


class ServedJob:
    """An agent and a policy server in processes of their own, and their trainer in this one."""

    def __init__(self, folder, stack, http):
        self.root, self._stack, self._http, self.processes = folder / "root", stack, http, {}
        self.model = stack.enter_context(Model().running())
        self._ports = dict(zip((*NAMES, "trainer"), free_ports(3), strict=True))
        self._urls = {name: f"http://127.0.0.1:{port}" for name, port in self._ports.items()}
        self.gym = GymCoordinator(
            [GymServer(name, name, self._urls[name]) for name in NAMES], TOKEN
        )
        stack.push_async_callback(self.gym.close)

    def start_server(self, name, **options):
        urls = self._urls | {"model": self.model.url}
        arguments = json.dumps([name, str(self.root), urls, {"grace_s": "1h"} | options])
        process = python("-m", "tests.integration.sigterm_server", arguments, cwd=self.root.parent)
        self.processes[name] = self._stack.enter_context(process)

    async def start(self, **options):
        for name in NAMES:
            self.start_server(name, **options)
        plane, barrier = MemoryDataPlane(), AsyncBarrier()
        self.rl = RlController(plane, barrier, self.gym, ListLoader([{}]), group_size=1)
        parts = [Gym([self.gym]), DataPlanePart(plane), Controller(self.rl)]
        self.engine = Engine(Config(drain="none"), FolderStore(self.root), parts, barrier=barrier)
        await self._stack.enter_async_context(receiving(plane, TOKEN, self._ports["trainer"]))
        self._stack.push_async_callback(self.engine.close)
        await self.gym.until_up(120)
        await self.engine.restore(if_none="start")

    async def play_two_turns(self):
        self.model.holds = lambda _, turn: turn == 2
        pump = RolloutPump(self.rl, concurrency=1, max_open_groups=1)
        self._stack.callback(self.model.release)
        self._stack.push_async_callback(cancel_all, [asyncio.create_task(pump.run())])
        await until(lambda: asyncio.sleep(0, self.model.held))

    async def send(self, name, action):
        return await self._http.post(self._urls[name] + shutdown.ROUTE, json={"action": action})

    async def probe(self, name, key):
        return (await self._http.get(f"{self._urls[name]}/probe")).json()[key]

    async def until_watched(self, *names):
        for name in names or NAMES:
            await until(lambda name=name: self.probe(name, "watched"))

    async def terminate(self, *names):
        """Send SIGTERM, and wait until the coordinator reports the shutdowns."""

        async def reported():
            return (await self.gym.shutdowns()).left_s.keys() == set(names)

        for name in names:
            self.processes[name].terminate()
        await until(reported)

    async def exit_code(self, name):
        return await asyncio.to_thread(self.processes[name].wait, HANG_S)


@pytest.fixture
async def job(tmp_path):
    headers = {"authorization": f"Bearer {TOKEN}"}
    async with (
        httpx.AsyncClient(headers=headers, timeout=None, trust_env=False) as http,
        contextlib.AsyncExitStack() as stack,
    ):
        yield ServedJob(tmp_path, stack, http)


async def test_sigterm_to_all_servers_is_a_preemption(job):
    await job.start()
    async with job.engine.until_preempted(no_notice) as preemption:
        await job.until_watched()
        await job.play_two_turns()
        async with job.engine.exclusive("signals"):  # So the gap between signals does not matter.
            await job.terminate(*NAMES)
        await asyncio.sleep(HANG_S)
    assert preemption.noticed
    assert isinstance(preemption.outcome, Saved)
    assert await asyncio.to_thread(saved_turns, job.root) == [2]
    assert [await job.exit_code(name) for name in NAMES] == [-signal.SIGTERM] * 2


async def test_restarting_each_server_in_turn_saves_and_the_job_continues(job):
    await job.start()
    async with job.engine.until_preempted(no_notice) as preemption:
        await job.until_watched()
        await job.play_two_turns()
        for name in ("policy", "agent"):
            job.processes[name].terminate()
            assert await job.exit_code(name) == -signal.SIGTERM
            if name == "policy":
                assert await asyncio.to_thread(saved_turns, job.root) == [2]
                await until(lambda: asyncio.sleep(0, not job.model.held))
            job.start_server(name)
            await job.gym.until_up(120)
            await job.until_watched()
            await until(lambda: asyncio.sleep(0, job.model.held))
        job.model.release()
        await until(lambda: job.rl.claim(1, 1))
    assert not preemption.noticed
    assert job.model.repeated <= {("go", 2)}, "only the call in flight"


async def test_servers_exit_at_once_outside_until_preempted(job):
    await job.start()
    async with job.engine.until_preempted(no_notice):
        await job.until_watched()
        assert isinstance(await job.engine.save(), Saved)
        assert await job.probe("agent", "requests") == 1
    job.processes["agent"].terminate()
    assert await job.exit_code("agent") == -signal.SIGTERM


@pytest.mark.parametrize("ending", ["disconnect", "release", "sigint", "grace period"])
async def test_a_waiting_server_exits(job, ending):
    job.start_server("policy", grace_s=0.5 if ending == "grace period" else "1h")
    job.start_server("agent")
    await job.gym.until_up(120)
    process, watch = job.processes["policy"], asyncio.create_task(job.send("policy", "watch"))
    await job.until_watched("policy")
    process.terminate()
    await watch
    if ending == "disconnect":
        process.terminate()  # A second signal changes nothing.
        stay = asyncio.create_task(job.send("policy", "stay"))
        await until(lambda: job.probe("policy", "stays"))
        await cancel_all([stay])
    elif ending == "release":
        await job.send("policy", "release")
    elif ending == "sigint":
        process.send_signal(signal.SIGINT)
    assert await job.exit_code("policy") < 0


@pytest.mark.parametrize(
    "options", [{"grace_s": 0}, {"stop_signal": signal.SIGHUP}], ids=["no grace", "stop_signal"]
)
async def test_servers_that_do_not_wait_get_no_requests(job, options):
    await job.start(**options)
    async with job.engine.until_preempted(no_notice):
        assert isinstance(await job.engine.save(), Saved)
    assert [await job.probe(name, "requests") for name in NAMES] == [0, 0]
    assert (await job.send("agent", "watch")).json()["error"]["code"] == "no_route"


@pytest.mark.parametrize("grace_s", [-1, "soon", float("nan")])
def test_a_bad_grace_period_is_refused(grace_s):
    with pytest.raises(ValueError, match="grace_s"):
        serve(None, "127.0.0.1", grace_s=grace_s)
