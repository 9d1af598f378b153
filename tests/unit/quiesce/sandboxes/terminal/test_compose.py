"""What quiesce reads from a task's Compose file, and what it refuses."""

import pytest

from quiesce import harbor
from quiesce.sandboxes.backends.failures import warn_once
from quiesce.sandboxes.backends.services import Mount, Service, command_of
from quiesce.sandboxes.terminal.compose import ACCESS_VARIABLE
from quiesce.sandboxes.terminal.compose_file import Interpolation
from quiesce.sandboxes.terminal.harbor_tasks import EnvironmentConfig, project_of
from tests.unit.quiesce.sandboxes.terminal.support import write

COMPOSE = "environment/docker-compose.yaml"


def read(tmp_path, text, files=(), **config):
    write(tmp_path / "task", {COMPOSE: text.encode(), **dict(files)})
    return project_of(tmp_path / "task/environment", EnvironmentConfig(**config))


def main(keys):
    return f"services: {{main: {{{keys}}}}}"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("$SET ${SET}s $$SET $ 5$", "x xs $SET $ 5$"),
        ("${EMPTY:-a} ${EMPTY-b} ${UNSET-c}", "a  c"),
        ("${SET:+a} ${EMPTY:+b} ${EMPTY+c} ${UNSET+d}", "a  c "),
        ("${UNSET:-${SET:?missing}}${EMPTY?missing}", "x"),
        ("${UNSET:-{a}}", "{a}"),
    ],
)
def test_variables_are_filled_in_as_by_compose(text, expected):
    assert Interpolation({"SET": "x", "EMPTY": ""})(text) == expected


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("services: [", "YAML"),
        ("[]: 1", "YAML"),
        ("services: [main]", "mapping"),
        ("services: {main: 3}", "mapping"),
        ("a: &a [*a]", "alias"),
        (main("command: !reset []"), "reset"),
        (
            "include: [a]\n" + main("pid: host, sysctls: {}"),
            "include, pid in main, sysctls in main",
        ),
        (main("build: {network: host}"), "network"),
        (main("deploy: {replicas: 2}"), "replicas"),
        ("volumes: {a: {driver_opts: {device: /}}}", "driver_opts"),
        ("networks: {a: {external: true}}", "external"),
        (main("network_mode: host"), "host's network"),
        (main("network_mode: 'container:other'"), "network_mode"),
        (main("platform: linux/s390x"), "s390x"),
        (main("image: --privileged"), "image"),
        (main("user: '${QUIESCE_UNSET:?}'"), "QUIESCE_UNSET"),
        (main("user: '${A'"), "brace"),
        (main("env_file: missing.env"), "missing.env"),
        (main("mem_limit: lots"), "size"),
        (main("healthcheck: {interval: 5}"), "duration"),
        (main("healthcheck: {test: [curl]}"), "CMD"),
        (main("extra_hosts: ['a:host-gateway']"), "extra_hosts"),
        (main("volumes: ['data:/a']"), "not declared"),
        (main("volumes: ['.:/a:rshared']"), "rshared"),
        (main("volumes: ['.:/.quiesce']"), "mount on"),
        (main("volumes: [{type: bind, source: ., target: '/a:rw'}]"), "absolute"),
        (main("tmpfs: '/a:dev'"), "dev"),
        (main("depends_on: [db]"), "db"),
        (main("depends_on: [main]"), "cycle"),
        ("services: {db: {}}", "neither"),
        ("services: {db: {image: a, networks: [back]}}", "apart"),
        ("services: {db: {image: a, expose: [80]}, main: {ports: ['81:80']}}", "port 80"),
    ],
)
def test_an_invalid_or_unsupported_file_is_refused_by_name(tmp_path, text, named):
    write(tmp_path, {COMPOSE: text.encode()})
    with pytest.raises(ValueError, match=named):
        harbor.tasks(tmp_path)


@pytest.mark.parametrize(
    ("keys", "word"),
    [
        ("privileged: true", "privileged"),
        ("cap_add: [NET_ADMIN]", "cap_add"),
        ("devices: [/dev/null]", "devices"),
        ("security_opt: ['seccomp=unconfined']", "security_opt"),
        ("volumes: ['OUTSIDE/engine.sock:/engine.sock']", "OUTSIDE"),
        ("volumes: ['${CONTEXT_DIR}/../../outside:/shared:ro']", "OUTSIDE"),
        ("volumes: ['./link:/shared']", "OUTSIDE"),
        ("build: ../../outside", "OUTSIDE"),
        ("build: {dockerfile: OUTSIDE/Dockerfile}", "OUTSIDE"),
        ("env_file: OUTSIDE/Dockerfile", "OUTSIDE"),
    ],
)
def test_access_to_the_host_needs_the_users_consent(tmp_path, monkeypatch, keys, word):
    (outside := tmp_path / "outside").mkdir()
    (outside / "Dockerfile").touch()
    (tmp_path / "task/environment").mkdir(parents=True)
    (tmp_path / "task/environment/link").symlink_to(outside)
    text, word = (each.replace("OUTSIDE", str(outside)) for each in (main(keys), word))
    for allowed in ("", f"{outside}-2,other"):
        monkeypatch.setenv(ACCESS_VARIABLE, allowed)
        with pytest.raises(ValueError, match=f"add {word}"):
            read(tmp_path, text, env={ACCESS_VARIABLE: word})
    monkeypatch.setenv(ACCESS_VARIABLE, word)
    read(tmp_path, text)


def test_a_linked_environment_folder_gives_no_access_to_the_host(tmp_path):
    (tmp_path / "tasks/task").mkdir(parents=True)
    (tmp_path / "tasks/task/environment").symlink_to("..")
    (tmp_path / "tasks/docker-compose.yaml").write_text(main("volumes: ['..:/host:ro']"))
    with pytest.raises(ValueError, match=ACCESS_VARIABLE):
        project_of(tmp_path / "tasks/task/environment", EnvironmentConfig(docker_image="a"))


def test_keys_that_are_not_applied_give_a_warning(tmp_path, caplog):
    warn_once.cache_clear()
    keys = "ports: ['22:22'], restart: always, user: $QUIESCE_UNSET, labels: [a], x-note: b"
    write(tmp_path, {COMPOSE: main(keys).encode()})
    harbor.tasks(tmp_path)
    assert len(caplog.records) == 3
    assert all(word in caplog.text for word in ("ports", "restart", "QUIESCE_UNSET"))


def test_an_env_file_is_read_as_compose_reads_it(tmp_path):
    content = b"\xef\xbb\xbfA=a # note\r\nexport B=\"$A\n${NONE:-b}\"\n\nC='$A\\\\'\n"
    found = read(tmp_path, main("env_file: my.env"), {"environment/my.env": content}).main
    assert found.service.env == {"A": "a", "B": "a\nb", "C": "$A\\\\"}


@pytest.mark.parametrize("line", ["B", "B: b", 'B="open'])
def test_an_invalid_line_of_an_env_file_is_named(tmp_path, line):
    with pytest.raises(ValueError, match=r"line 3 of my\.env"):
        read(tmp_path, main("env_file: my.env"), {"environment/my.env": f"A=a\n\n{line}".encode()})


def test_the_file_goes_over_task_toml_except_for_variables_and_workdir(tmp_path):
    keys = "mem_limit: 1g, cpus: '${CPUS}', working_dir: /a, environment: [A=$B, C=compose, B]"
    config = {"memory_mb": 512, "cpus": 2, "workdir": "/b", "env": {"C": "toml"}}
    found = read(tmp_path, main(keys), {"environment/.env": b'B="b" # note'}, **config).main
    assert (found.memory_bytes, found.cpus, found.workspace) == (1 << 30, 2, "/b")
    assert (found.service.env, found.service.workdir) == ({"A": "b", "B": "b", "C": "toml"}, "/a")


@pytest.mark.parametrize(
    ("keys", "prebuilt", "image"),
    [
        ("", None, None),
        ("", "prebuilt", "prebuilt"),
        ("build: .", "prebuilt", "prebuilt"),
        ("image: own", "prebuilt", "own"),
        ("image: own", None, None),
        ("build: ., image: '${MAIN_IMAGE_NAME}'", "prebuilt", None),
    ],
)
def test_main_is_built_unless_harbor_would_pull_it(tmp_path, keys, prebuilt, image):
    project = read(tmp_path, main(keys), docker_image=prebuilt)
    assert (None if project.builds else project.main.image) == image


@pytest.mark.parametrize(
    ("text", "allowed", "has_network"),
    [
        (main(""), True, True),
        (main("networks: [a]"), False, False),
        (main("network_mode: none"), True, False),
        (main("networks: [a]") + "\nnetworks: {a: {internal: true}}", True, False),
    ],
)
def test_the_file_can_only_take_the_network_away(tmp_path, text, allowed, has_network):
    assert read(tmp_path, text, allow_internet=allowed).main.network == has_network


def test_a_folder_that_two_services_mount_is_one_volume_with_its_files(tmp_path):
    text = """services:
        main: {volumes: ["./data:/a"]}
        db: {image: db, volumes: ["./data:/b:ro", "${HOST_AGENT_LOGS_PATH}:/logs"]}
        unused: {image: db, profiles: [debug]}"""
    found = read(tmp_path, text, {"environment/data/file": b""}).main
    data, logs = str(tmp_path / "task/environment/data"), "/logs/agent"
    assert [service.mounts for service in found.services] == [
        [Mount("volume", "/a", data), Mount("copy", "/a", data), Mount("volume", logs, logs)],
        [Mount("volume", "/b", data, "ro"), Mount("volume", "/logs", logs)],
    ]


@pytest.mark.parametrize(
    ("own", "entrypoint", "expected"),
    [
        ({}, ["start"], ["start", "default"]),
        ({"command": ["given"]}, ["start"], ["start", "given"]),
        ({"entrypoint": ["other"]}, ["start"], ["other"]),
        ({"command": ["sh", "-c", "sleep infinity"]}, [""], []),
        ({"command": ["tail", "-f", "/dev/null"]}, None, []),
    ],
)
def test_the_command_is_dockers_unless_it_only_waits(own, entrypoint, expected):
    image = Service(entrypoint=entrypoint, command=["default"])
    assert command_of(Service(**own), image) == expected
