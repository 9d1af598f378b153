"""Harbor tasks with an ENTRYPOINT or a Compose file, on real engines."""

import asyncio
import shutil
import subprocess
import sys
import textwrap

import pytest

from quiesce import harbor
from quiesce.sandbox import Contents, IncompleteState, Launch, SandboxDied, StateRejected
from quiesce.sandboxes.backends.failures import UnusableImage, start_sandbox
from quiesce.sandboxes.terminal.images import task_sandbox
from tests.jobs.support import python
from tests.sandboxes import as_tool
from tests.terminal.containers import ENGINE, IMAGE, needs_tun
from tests.terminal.support import HARBOR, trial_result
from tests.terminal.tasks import write_task

pytestmark = pytest.mark.terminal
on_both = pytest.mark.parametrize("kind", ["container", "gvisor"])

COMPOSE = "environment/docker-compose.yaml"
REDIS = "redis-server --save '' --daemonize yes; until redis-cli ping; do sleep 0.05; done"
ONE_SERVICE = """
x-common: &common
  working_dir: /srv/work
services:
  main:
    <<: *common
    build: {context: "${CONTEXT_DIR}", args: {COLOR: red}}
    image: ${MAIN_IMAGE_NAME}
    command: sh -c 'echo $$FLAG >> started; sleep infinity'
    user: nobody
    hostname: box
    environment: {FLAG: no, VERSION: 1.10, TEST_DIR: "${TEST_DIR}", FROM_TOML: compose}
    env_file: settings.env
    extra_hosts: ["example.test:192.0.2.9"]
    dns: 192.0.2.53
    tmpfs: /var/cache:size=1m,mode=1777
    volumes:
      - ${HOST_VERIFIER_LOGS_PATH}:${ENV_VERIFIER_LOGS_PATH}
      - ./data:/srv/work
      - ./data/seed:/etc/nginx/seed
      - ./fixed:/srv/work/fixed:ro
      - store:/store
    deploy: {resources: {limits: {cpus: "${CPUS}", memory: "${MEMORY}"}}}
volumes: {store: }
"""
SERVICES = f"""
services:
  main:
    command: sh -c 'curl -sf web:8000/page > /tmp/first; exec sleep infinity'
    depends_on: {{web: {{condition: service_healthy}}}}
    volumes: ["site:/site"]
  web:
    build: ./web
    depends_on: {{fill: {{condition: service_completed_successfully}}, db: {{}}}}
    volumes: ["site:/www:ro"]
  fill:
    image: {IMAGE}
    command: sh -c 'test -e tried || {{ touch tried; exit 1; }}; cp /page /site'
    restart: on-failure
    volumes: ["site:/site", "./page:/page"]
  db:
    image: {IMAGE}
    container_name: cache
    command: sh -c 'sleep 3; exec redis-server --protected-mode no'
    expose: [6379]
volumes: {{site: }}
"""
WEB = f"""FROM {IMAGE}
WORKDIR /www
HEALTHCHECK --interval=200ms --retries=300 CMD curl -sf localhost:8000/page
CMD redis-cli -h db set by web && exec python3 -m http.server
"""
SERVICE_FILES = {COMPOSE: SERVICES, "environment/web/Dockerfile": WEB, "environment/page": "page\n"}
CRASH = """
import asyncio, os, sys
from quiesce import harbor, sandbox
from quiesce.sandboxes.terminal.images import task_sandbox

async def main(folder, scratch):
    launch = sandbox.Launch(name="killed", task=harbor.tasks(folder)[0])
    await task_sandbox("container", scratch=scratch).start(launch, None, sandbox.Contents())
    os._exit(0)

asyncio.run(main(*sys.argv[1:]))
"""


def with_entrypoint(script):
    dockerfile = f'FROM {IMAGE}\nCOPY start /\nENTRYPOINT ["bash", "/start"]\nCMD ["false"]'
    return {"environment/Dockerfile": dockerfile, "environment/start": script}


def task_with(tmp_path, files, environment=""):
    write_task(tmp_path / "task", files, environment)
    return harbor.tasks(tmp_path / "task")[0]


def engine(*words):
    return subprocess.check_output([ENGINE, *words], text=True, timeout=300).split()


def left(scratch, *filters):
    """Return the containers and volumes of the sandboxes with this scratch folder."""
    label = f"--filter=label=quiesce.scratch={scratch}/quiesce-{ENGINE}-0"
    if filters:
        return engine("ps", "-q", label, *filters)
    return engine("ps", "-aq", label) + engine("volume", "ls", "-q", label)


@on_both
@pytest.mark.parametrize("ending", ['exec "$@"', '"$@"; echo never >> log'])
async def test_an_entry_point_runs_once_before_the_agent(kind, ending, tmp_path):
    script = f'sleep 2.5; echo "$* $WORD" >> log; export OWN=1; {ending}'
    task = task_with(tmp_path, with_entrypoint(script), 'env = {WORD = "given"}')
    async with as_tool(task_sandbox(kind), task=task) as box:
        await box.sh("echo agent$OWN >> log")
        saved = await box.save()
    async with as_tool(box.sandbox, saved, task=task) as box:
        assert await box.sh("cat log") == "sh -c sleep infinity given\nagent\n"
        await box.save()


@on_both
async def test_the_daemon_of_an_entry_point_is_restored_or_prevents_a_save(kind, tmp_path):
    task = task_with(tmp_path, with_entrypoint(f'{REDIS}; echo ran >> log; exec "$@"'))
    async with as_tool(task_sandbox(kind), task=task) as box:
        assert await box.sh("redis-cli incr n") == "1\n"
        if kind == "container":
            with pytest.raises(IncompleteState, match="redis"):
                await box.save()
            return
        saved = await box.save()
    async with as_tool(box.sandbox, saved, task=task) as box:
        assert await box.sh("redis-cli incr n; cat log") == "2\nran\n"


async def test_a_background_job_that_only_sleeps_belongs_to_the_task(tmp_path):
    script = '(flock 9; sleep infinity &) 9> lock; sleep 1; touch ready; exec "$@"'
    task = task_with(tmp_path, with_entrypoint(script))
    async with as_tool(task_sandbox("container"), task=task) as box:
        assert await box.sh("ls ready; flock -n lock true || echo held") == "ready\nheld\n"
        with pytest.raises(IncompleteState, match="sleep infinity"):
            await box.save()


async def test_mounted_files_of_a_task_keep_their_times_and_must_keep_their_contents(tmp_path):
    files = {
        COMPOSE: 'services: {main: {volumes: ["./data:/app", "./one:/app/one"]}}',
        "environment/data/built": "",
        "environment/one": "",
    }
    task = task_with(tmp_path, files)
    paths = [tmp_path / "task/environment" / name for name in ("data/built", "one")]
    look = "stat -c %y /app/built /app/one"
    async with as_tool(task_sandbox("container"), task=task) as box:
        times = await box.sh(look)
        saved = await box.save()
    for path in paths:
        path.touch()
    async with as_tool(box.sandbox, saved, task=task) as box:
        assert await box.sh(look) == times
    paths[0].write_text("other")
    with pytest.raises(StateRejected, match="/app"):
        async with as_tool(box.sandbox, saved, task=task):
            pass


async def test_an_entry_point_may_be_a_server_that_ignores_the_command(tmp_path):
    task = task_with(tmp_path, with_entrypoint("exec redis-server"))
    async with as_tool(task_sandbox("container"), task=task) as box:
        assert await box.sh("redis-cli ping") == "PONG\n"


@pytest.mark.parametrize(
    ("files", "cause"),
    [
        (with_entrypoint("echo no license"), "code 0.*no license"),
        ({COMPOSE: "services: {main: {entrypoint: /missing}}"}, "127.*missing"),
        ({COMPOSE: f"services: {{db: {{image: '{IMAGE}', command: ls /x}}}}"}, "'db'.*code 2"),
        (
            {COMPOSE: "services: {main: {healthcheck: {test: echo sick; false, interval: 1ms}}}"},
            "3 health checks.*sick",
        ),
    ],
)
async def test_a_service_that_fails_to_start_is_an_error_of_the_task(files, cause, tmp_path):
    sandbox, task = task_sandbox("container", scratch=tmp_path), task_with(tmp_path, files)
    with pytest.raises(UnusableImage, match=cause):
        await start_sandbox(sandbox, Launch(name="a", task=task), None, Contents())
    await sandbox.stop("a")
    assert left(tmp_path) == []


@on_both
async def test_one_service_has_its_settings_and_continues(kind, tmp_path):
    files = {
        COMPOSE: ONE_SERVICE,
        "environment/Dockerfile": f"FROM {IMAGE}\nARG COLOR\nENV COLOR=$COLOR\nCOPY . /srv/work"
        # The runc of Debian's Docker gives a tmpfs its folder's mode, whatever the options say.
        + "\nRUN chmod 1777 /var/cache" * (ENGINE == "docker"),
        "environment/settings.env": "# A comment\nFILE='a $b'\nFLAG=overridden\n",
        "environment/data/seed": "seed\n",
        "environment/data/old/file": "",
        "environment/fixed/file": "fixed\n",
    }
    task = task_with(tmp_path, files, 'cpus = 1\nmemory_mb = 900\nenv = {FROM_TOML = "toml"}')
    (tmp_path / "task/environment/data").chmod(0o777)
    look = """echo $(id -un) $(hostname) $PWD $COLOR $FLAG $VERSION $TEST_DIR $FROM_TOML "$FILE"
        getent hosts example.test | tr -s ' '; cat /etc/resolv.conf started /etc/nginx/seed
        echo $(ls . /store /var/cache); ! touch fixed/new
        ! head -c 2M /dev/zero > /var/cache/large; rm /var/cache/large"""
    expected = """\
        nobody box /srv/work red no 1.10 /tests toml a $b
        192.0.2.9 example.test
        nameserver 192.0.2.53
        no
        seed
        .: fixed new seed started /store: kept /var/cache: cached
        """
    async with as_tool(task_sandbox(kind), task=task) as box:
        await box.sh("rm -r old; touch new /store/kept /var/cache/cached", user="root")
        assert await box.sh(look) == textwrap.dedent(expected)
        saved = await box.save()
    async with as_tool(box.sandbox, saved, task=task) as box:
        assert await box.sh(look) == textwrap.dedent(expected)
    assert sorted(p.name for p in (tmp_path / "task/environment/data").iterdir()) == ["old", "seed"]


@pytest.mark.parametrize("network", ["no-network", pytest.param("public", marks=needs_tun)])
async def test_several_services_start_in_order_and_are_never_saved(network, tmp_path):
    sandbox = task_sandbox("container", scratch=tmp_path)
    async with as_tool(sandbox, task=task_with(tmp_path, {})) as box:
        main_alone = await box.save()
    toml = f'[environment]\nnetwork_mode = "{network}"'
    task = task_with(tmp_path, SERVICE_FILES | {"task.toml": toml})
    async with as_tool(sandbox, task=task) as box:
        assert await box.sh("cat /tmp/first; redis-cli -h cache get by") == "page\nweb\n"
        assert await box.sh("echo new > /site/new; curl -s web:8000/new") == "new\n"
        assert bool(await box.sh("tail -n +2 /proc/net/route")) == (network == "public")
        assert await sandbox.processes(box.name) == []
        for save in (sandbox.save, sandbox.save_files):
            with pytest.raises(IncompleteState, match="other services"):
                await save(box.name, box.contents)
    with pytest.raises(StateRejected, match="other services"):
        async with as_tool(sandbox, main_alone, task=task):
            pass
    assert left(tmp_path) == []


async def test_the_main_service_dies_with_the_container_of_another(tmp_path):
    compose = f"services: {{db: {{image: '{IMAGE}', command: redis-server, expose: [6379]}}}}"
    task = task_with(tmp_path, {COMPOSE: compose})
    async with as_tool(task_sandbox("container", scratch=tmp_path), task=task) as box:
        engine("kill", *left(tmp_path, r"--filter=name=\."))
        with pytest.raises(SandboxDied):
            await box.sh("sleep infinity")
    assert left(tmp_path) == []


@pytest.mark.parametrize("is_wiped", [False, True])
async def test_services_end_with_their_server_and_the_next_removes_them(is_wiped, tmp_path):
    task_with(tmp_path, SERVICE_FILES)
    crash = [sys.executable, "-c", CRASH, tmp_path / "task", tmp_path]
    await asyncio.to_thread(subprocess.run, crash, check=True)
    assert len(left(tmp_path)) == 5
    engine("wait", *left(tmp_path, "--all"))
    if is_wiped:
        shutil.rmtree(tmp_path / f"quiesce-{ENGINE}-0")
    plain = task_with(tmp_path / "plain", {})
    async with as_tool(task_sandbox("container", scratch=tmp_path), task=plain):
        pass
    assert left(tmp_path) == []


async def test_a_host_path_that_the_user_allows_is_mounted_and_watched(tmp_path, monkeypatch):
    (shared := tmp_path / "shared").mkdir()
    files = {COMPOSE: "services: {main: {volumes: ['../../shared:/shared'], cap_add: [SYS_NICE]}}"}
    monkeypatch.setenv("QUIESCE_HOST_ACCESS", f"{shared},cap_add")
    task = task_with(tmp_path, files)
    async with as_tool(task_sandbox("container"), task=task) as box:
        await box.save()
        await box.sh("nice -n -5 nice > /shared/niceness")
        with pytest.raises(IncompleteState, match="/shared/niceness"):
            await box.save()
    assert int((shared / "niceness").read_text()) < 0
    monkeypatch.delenv("QUIESCE_HOST_ACCESS")
    with pytest.raises(ValueError, match="access to the host"):
        async with as_tool(box.sandbox, task=task):
            pass


@pytest.mark.sampled(0)  # Harbor takes many seconds to start.
def test_harbor_runs_a_task_with_several_services(tmp_path):
    check = '[ "$(cat /tmp/first) $(curl -s web:8000/word)" = "page given" ]'
    files = SERVICE_FILES | {
        "solution/solve.sh": "#!/bin/bash\necho $WORD > /site/word",
        "tests/test.sh": f"#!/bin/bash\n{check}; echo $(($? == 0)) > /logs/verifier/reward.txt",
    }
    write_task(tmp_path / "task", files, 'env = {WORD = "given"}')
    line = "run -p task -a oracle -o jobs --job-name j -y -q -e quiesce.harbor:ContainerEnvironment"
    with python(HARBOR, *line.split(), cwd=tmp_path) as process:
        assert trial_result(tmp_path, process) == (1, None)
