"""The user's code finds the same settings in a worker as in plain Python."""

import json
import textwrap

import pytest
from starlette.responses import JSONResponse

from tests.jobs.model import served
from tests.jobs.support import finish, python

pytestmark = pytest.mark.new_interpreters

PROBE = """
import csv, decimal, gc, locale, logging, os, resource, socket, sys, tempfile, time, warnings

audit = logging.getLogger("audit")
audit.propagate = False
audit.addHandler(logging.FileHandler(f"audit{os.getpid()}.log", "w"))

async def observe(task):
    os.umask(umask := os.umask(0))
    logging.info("from %s", task["where"])
    audit.warning("written")
    try:
        warnings.warn("overflow", RuntimeWarning)
        warning = "shown"
    except RuntimeWarning:
        warning = "raised"
    limits = [name for name in dir(resource) if name.startswith("RLIMIT_")]
    with open(audit.handlers[0].baseFilename) as file:
        audited = file.read()
    return {
        "variables": {name: value for name, value in os.environ.items() if name != "QUIESCE_JOB"},
        "folders": [os.getcwd(), tempfile.gettempdir(), *sys.path],
        "command": [sys.executable, *sys.argv],
        "flags": [__debug__, sys.flags.utf8_mode, sys.dont_write_bytecode],
        "process": [umask, os.nice(0), sorted(os.sched_getaffinity(0)), time.tzname],
        "limits": [resource.getrlimit(getattr(resource, name)) for name in limits],
        "sizes": [sys.getrecursionlimit(), sys.get_int_max_str_digits(), csv.field_size_limit()],
        "others": [socket.getdefaulttimeout(), gc.isenabled(), locale.setlocale(locale.LC_ALL)],
        "third": str(decimal.Decimal(1) / 3),
        "hash": str(hash("text")),
        "warning": warning,
        "audited": audited,
    }
"""
TRAINER = """
import asyncio, json, quiesce
from probe import *

os.umask(0o027)
os.environ["GRADER"] = "strict"
sys.path.append("elsewhere")
sys.setrecursionlimit(4321)
sys.set_int_max_str_digits(0)
csv.field_size_limit(1 << 30)
socket.setdefaulttimeout(900)
decimal.getcontext().prec = 50
locale.setlocale(locale.LC_ALL, "C.UTF-8")
warnings.simplefilter("error", RuntimeWarning)
logging.basicConfig(filename="all.log", level=logging.INFO, format="<%(message)s>")
files = min(resource.getrlimit(resource.RLIMIT_NOFILE)[1], 4096)
resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))  # A job raises a lower soft limit.

print(json.dumps(asyncio.run(observe({"where": "Python"}))))
with quiesce.BlockingJob("run", agent=observe, model="http://localhost:9") as job:
    print(json.dumps(job.evaluate([{"where": "a worker"}])[0][0].result))
"""
CHILD = """
import httpx, os, sys

assert "of-the-model" not in str(os.environ)
url = os.environ["OPENAI_BASE_URL"]
client = httpx.Client(headers={"authorization": "Bearer " + os.environ["OPENAI_API_KEY"]})
client.get(f"{url}/{sys.argv[1]}").raise_for_status()
if sys.argv[1] != "other":
    client.post(f"{url}/chat/completions", json={"messages": []}).raise_for_status()
    for outside in (httpx.URL(url).join("/v1/x"), url.removesuffix("v1") + "x", f"{url}/%2e%2e/x"):
        assert client.get(outside).status_code == 404
"""


def output_of(*arguments, cwd, env):
    with python(*arguments, cwd=cwd, env=env) as process:
        code, out, err = finish(process)
    assert code == 0, err
    return out, err


def test_a_worker_has_the_settings_of_plain_python(tmp_path):
    (tmp_path / "probe.py").write_text(PROBE)
    (tmp_path / "train.py").write_text(TRAINER)
    line = "-B", "-X", "utf8", "train.py", "--rate=3"
    out, _ = output_of(*line, cwd=tmp_path, env={"PYTHONHASHSEED": "7"})
    plain, in_worker = map(json.loads, out.splitlines())
    assert in_worker == plain
    assert "<from a worker>" in (tmp_path / "all.log").read_text()


class Witness:
    """A server or proxy that answers everything, and keeps the headers by the last path segment."""

    def __init__(self):
        self.seen = {}

    async def __call__(self, scope, receive, send):
        if scope["type"] == "http":
            headers = {name.decode(): value.decode() for name, value in scope["headers"]}
            self.seen[scope["path"].rpartition("/")[2]] = headers
            await JSONResponse({})(scope, receive, send)

    def keys(self):
        return {name: headers["authorization"] for name, headers in self.seen.items()}


@pytest.fixture
def servers():
    all_three = model, other, proxy = Witness(), Witness(), Witness()
    with served(model) as model.url, served(other) as other.url, served(proxy) as proxy.url:
        yield all_three


def run(folder, servers, source, *options, env):
    """Play one task with `quiesce run`, and return the log."""
    model, other, _ = servers
    head = f"import aiohttp, httpx, os\nMODEL = {model.url!r}\nOTHER = {other.url!r}\n"
    (folder / "agent.py").write_text(head + textwrap.dedent(source))
    (folder / "tasks.jsonl").write_text('{"n": 1}\n')
    line = "run", "tasks.jsonl", "--agent", "agent:run", "--model", model.url, "--out", "out"
    _, err = output_of("-m", "quiesce", *line, *options, cwd=folder, env=env)
    return err


@pytest.mark.parametrize("exported", ["", "of-the-judge"])
def test_each_key_goes_only_to_its_own_server(tmp_path, servers, exported):
    source = """
    from http.client import HTTPConnection
    from urllib.request import Request, urlopen

    httpx.get(f"{MODEL}/early", headers={"authorization": "Bearer " + os.getenv("OPENAI_API_KEY")})
    if "OPENAI_API_KEY" not in os.environ:  # as in load_dotenv()
        os.environ["OPENAI_API_KEY"] = "of-the-judge"
    headers = {"authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
    for url in (MODEL, OTHER):
        urlopen(Request(f"{url}/urllib", headers=headers)).close()

    async def run(task):
        async with httpx.AsyncClient() as client, aiohttp.ClientSession() as session:
            for url in (MODEL, OTHER):
                await client.get(f"{url}/httpx", headers=headers)
                await session.get(f"{url}/aiohttp", headers=headers)
                connection = HTTPConnection(url.removeprefix("http://"))
                connection.request("GET", "/socket", headers=headers)
                connection.getresponse().close()
            await client.get(f"{MODEL}/own", headers={"authorization": "Bearer own"})
        return 1
    """
    model, judge, _ = servers
    (tmp_path / ".env").write_text("OPENAI_API_KEY=of-the-judge\n")
    env = {"MINE": "of-the-model", "OPENAI_API_KEY": exported, "OPENAI_BASE_URL": judge.url}
    run(tmp_path, servers, source, "--api-key-env", "MINE", "--openai-base-url", "keep", env=env)
    clients = ["urllib", "httpx", "aiohttp", "socket"]
    assert judge.keys() == dict.fromkeys(clients, "Bearer of-the-judge")
    assert model.seen.pop("own")["authorization"] == "Bearer own"
    assert model.keys() == dict.fromkeys([*clients, "early"], "Bearer of-the-model")


@pytest.mark.parametrize("choice", ["keep", "replace"])
def test_a_judges_url_is_replaced_only_on_request_and_its_key_stays_its_own(
    tmp_path, servers, choice
):
    source = """
    def run(task):
        headers = {"authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
        httpx.get(os.environ["OPENAI_BASE_URL"] + "/default", headers=headers)
        httpx.get(f"{MODEL}/named", headers=headers)
    """
    model, judge, _ = servers
    env = {"OPENAI_API_KEY": "of-the-judge", "OPENAI_BASE_URL": judge.url}
    run(tmp_path, servers, source, "--openai-base-url", choice, env=env)
    assert ("default" in judge.seen, "default" in model.seen) == (
        choice == "keep",
        choice != "keep",
    )
    assert "of-the-judge" not in str(model.seen)


@pytest.mark.parametrize("kind", ["def", "async def"])
def test_a_process_calls_the_model_without_having_its_key(tmp_path, servers, kind):
    (tmp_path / "child.py").write_text(CHILD)
    source = f"""
    import subprocess, sys

    {kind} run(task):
        line = sys.executable + " child.py "
        del os.environ["MINE"]
        assert os.system(line + "system") == 0
        elsewhere = os.environ | dict(OPENAI_BASE_URL=OTHER, no_proxy="*")
        for name, env in dict(inherited=None, copied=os.environ.copy(), other=elsewhere).items():
            subprocess.run(line + name, shell=True, env=env, check=True)
    """
    model, other, proxy = servers
    env = {"MINE": "of-the-model", "OPENAI_API_KEY": "of-the-judge"}
    env |= {"http_proxy": proxy.url, "no_proxy": ""}
    run(tmp_path, servers, source, "--api-key-env", "MINE", env=env)
    calls = ["system", "inherited", "copied", "completions"]
    assert model.keys() == dict.fromkeys(calls, "Bearer of-the-model")
    assert json.loads((tmp_path / "out/summary.json").read_text())["marks"] == {}
    assert other.keys() == {"other": "Bearer of-the-judge"}


def test_calls_use_the_proxy_exactly_if_the_agents_client_would(tmp_path, servers):
    source = """
    async def run(task):
        for name, url in (("model", MODEL), ("tool", OTHER)):
            for trusts, exempt in ((True, ""), (False, ""), (True, "127.0.0.1")):
                os.environ["no_proxy"] = exempt
                async with httpx.AsyncClient(trust_env=trusts) as client:
                    await client.get(f"{url}/httpx-{name}-{trusts}-{exempt}")
                async with aiohttp.ClientSession(trust_env=trusts) as session:
                    await session.get(f"{url}/aiohttp-{name}-{trusts}-{exempt}")
        return 1
    """
    _, tool, proxy = servers
    env = {"http_proxy": proxy.url, "no_proxy": ""}
    run(tmp_path, servers, source, "--tool", f"tool={tool.url}", env=env)
    in_job = [set(server.seen) for server in servers]
    for server in servers:
        assert not any("x-quiesce-uses-proxy" in headers for headers in server.seen.values())
        server.seen.clear()
    output_of("-c", "import agent, asyncio; asyncio.run(agent.run({}))", cwd=tmp_path, env=env)
    assert in_job == [set(server.seen) for server in servers]
    assert len(proxy.seen) == 4
