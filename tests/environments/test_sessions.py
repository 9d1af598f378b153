"""The examples in examples/sessions continue after a kill in the middle of a command.

SWE-ReX and Jupyter are the real servers. E2B's service is a mock, which its real SDK calls.
"""

import asyncio
import base64
import contextlib
import json
import os
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import uuid
from collections import Counter

import httpx
import pytest
from starlette.applications import Starlette
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from quiesce.demo.processes import free_ports
from tests.fresh import REPOSITORY
from tests.jobs.model import Model, served, wait_until
from tests.jobs.support import descendants, finish, python, wait_until_gone

pytestmark = [pytest.mark.frameworks, pytest.mark.timeout(300)]


def mock_of_e2b(homes, parent):
    """Return an app whose sandboxes are folders. `homes` has those of the live ones, by id."""

    async def connect(request):
        name = request.path_params.get("name")
        if name is None:
            homes[name := uuid.uuid4().hex] = tempfile.mkdtemp(dir=parent)
        if name not in homes:
            return JSONResponse({"code": 404, "message": "not found"}, 404)
        about = {"sandboxID": name, "templateID": "base", "clientID": "", "envdVersion": "0.9.0"}
        return JSONResponse(about, 200 if request.path_params else 201)

    async def kill(request):
        del homes[request.path_params["name"]]
        return Response(status_code=204)

    async def start(request):
        command = json.loads((await request.body())[5:])["process"]["args"][-1]
        home = homes[request.headers["e2b-sandbox-id"]]
        process = await asyncio.create_subprocess_shell(
            command, cwd=home, env={"HOME": home}, stdout=asyncio.subprocess.PIPE
        )
        output = base64.b64encode((await process.communicate())[0]).decode()
        events = {"start": {"pid": 1}}, {"data": {"stdout": output}}, {"end": {"exited": True}}
        frames = [*((0, json.dumps({"event": event}).encode()) for event in events), (2, b"{}")]
        body = b"".join(struct.pack(">BI", flags, len(data)) + data for flags, data in frames)
        return Response(body, media_type="application/connect+json")

    routes = [
        Route(f"{version}/sandboxes{path}", connect, methods=["POST"])
        for version in ("", "/v2")
        for path in ("", "/{name}/connect")
    ]
    routes.append(Route("/sandboxes/{name}", kill, methods=["DELETE"]))
    return Starlette(routes=[*routes, Route("/process.Process/Start", start, methods=["POST"])])


def responds(port):
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


def kill_all(pids):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def test_every_example_continues_after_a_kill_in_a_command(tmp_path):
    swerex_port, jupyter_port = free_ports(2)
    for name in ("temp", "jupyter"):
        (tmp_path / name).mkdir()
    (tally := tmp_path / "tally").touch()
    own = {"HOME": str(tmp_path), "TMPDIR": str(tmp_path / "temp")}
    swerex = f"-m swerex --host 127.0.0.1 --port {swerex_port} --auth-token none"
    jupyter = f"-m jupyter_server --port {jupyter_port} --allow-root --IdentityProvider.token none"
    homes = {}
    with contextlib.ExitStack() as stack:
        for line, folder in ((swerex, tmp_path), (jupyter, tmp_path / "jupyter")):
            command = sys.executable, *line.split()
            server = stack.enter_context(
                subprocess.Popen(command, cwd=folder, env=os.environ | own)
            )
            stack.callback(lambda pid=server.pid: kill_all([pid, *descendants(pid)]))
        model = stack.enter_context(Model().running())
        e2b = stack.enter_context(served(mock_of_e2b(homes, tmp_path)))
        stack.callback((tmp_path / "go").touch)
        wait_until(lambda: responds(swerex_port) and responds(jupyter_port))
        env = own | {
            "PYTHONPATH": f"{REPOSITORY}:{REPOSITORY / 'examples' / 'sessions'}",
            "SWEREX_PORT": str(swerex_port),
            "JUPYTER_PORT": str(jupyter_port),
            "E2B_API_URL": e2b,
            "E2B_SANDBOX_URL": e2b,
            "E2B_API_KEY": "e2b_0",
        }
        script = "import tests.environments.session_agents as it; it.main()"
        with python("-c", script, model.url, tmp_path, cwd=tmp_path, env=env) as job:
            wait_until(lambda: len(tally.read_text().split()) == 8 or job.poll() is not None)
            assert job.poll() is None, finish(job)
            kill_all(killed := [job.pid, *descendants(job.pid)])
            wait_until_gone(killed[1:])
        (tmp_path / "go").touch()
        with python("-c", script, model.url, tmp_path, cwd=tmp_path, env=env) as job:
            code, out, err = finish(job)
        kernels = httpx.get(f"http://127.0.0.1:{jupyter_port}/api/kernels?token=none").json()

    assert code == 0, err
    assert json.loads(out) == [["1.0", False]] * 4, err
    assert not model.repeated
    # The workspace goes back to before the interrupted command, and runs that again.
    calls = {"workspace": 4, "swerex": 3, "jupyter": 3, "e2b": 3}
    assert Counter(tally.read_text().split()) == calls
    assert not homes
    assert not kernels
