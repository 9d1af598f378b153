"""A run notes its processes, Unix sockets and writes, and nothing else."""

import asyncio
import ctypes.util
import dbm
import importlib
import inspect
import logging
import multiprocessing
import os
import platform
import secrets
import shutil
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
import types
import uuid
import weakref
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, suppress
from multiprocessing.pool import ThreadPool
from pathlib import Path

import pytest

from quiesce.replay.context import CURRENT
from quiesce.replay.patches import connections
from quiesce.replay.steps import step
from tests.gym_world import GymHarness

pytestmark = pytest.mark.filterwarnings("ignore:.*is multi-threaded:DeprecationWarning")


@pytest.fixture
def noted(tmp_path, monkeypatch):
    """Return a function that runs code in a rollout, and returns that rollout's notes by kind."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.syspath_prepend(tmp_path)
    Path("folder").mkdir()
    Path("old").write_text("text")
    Path("empty").touch()
    Path("writes_on_import.py").write_text("open('cache', 'w').close()")

    async def play(code):
        async def loop(task, http):
            await (code() if inspect.iscoroutinefunction(code) else asyncio.to_thread(code))
            return dict(CURRENT.get().journal.unrecorded)

        reply = await GymHarness(tmp_path, loop).run()
        assert reply.error is None
        return reply.result

    yield play
    sys.modules.pop("writes_on_import", None)


def spawn():
    child = multiprocessing.get_context("spawn").Process(target=int)
    child.start()
    child.join()


def block_on_pool():
    with ProcessPoolExecutor(1) as pool:
        pool.submit(int).result()


async def await_pool():
    with ProcessPoolExecutor(1) as pool:
        await asyncio.get_running_loop().run_in_executor(pool, int)


def use_thread_pool():
    with ThreadPool(1) as pool:
        pool.apply(int)


def in_thread(work, *args):
    thread = threading.Thread(target=work, args=args)
    thread.start()
    thread.join()


def in_step(work, *args):
    step(lambda: work(*args))()


def connect():
    with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as client:
        server.bind("socket")
        server.listen()
        client.connect("socket")


def send(data):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        client.sendall(data)


def store(key):
    with closing(sqlite3.connect("empty", isolation_level=None)) as database:
        database.execute("create table t (a)")
        database.execute("insert into t values (?)", (key,))


def create_in(folder):
    fd = os.open(folder, os.O_RDONLY)
    os.close(os.open("old", os.O_CREAT | os.O_WRONLY, dir_fd=fd))
    os.close(fd)


def use_temporary_files():
    folder = tempfile.mkdtemp()
    create_in(folder)
    shutil.copytree("folder", f"{folder}/copy")
    os.symlink(os.path.abspath("old"), f"{folder}/link")
    with closing(sqlite3.connect(f"{folder}/db")) as database:
        database.execute("create table t (a)")
    shutil.rmtree(folder)
    tempfile.TemporaryFile().close()
    Path(tempfile.mktemp()).touch()
    with tempfile.NamedTemporaryFile(dir=".") as file:
        Path(file.name).write_text("text")


def write_through_link():
    link = Path(tempfile.mkdtemp(), "link")
    link.symlink_to(Path("old").absolute())
    link.write_text("other")


CASES = {
    "system": (lambda: os.system("true"), "process"),
    "plain thread": (lambda: in_thread(os.system, "true"), "process"),
    "spawnlp": (lambda: os.spawnlp(os.P_WAIT, "true", "true"), "process"),
    "posix_spawn": (lambda: os.waitpid(os.posix_spawnp("true", ["true"], {}), 0), "process"),
    "multiprocessing": (spawn, "process"),
    "blocking pool": (block_on_pool, "process"),
    "unix socket": (connect, "connection"),
    "create": (lambda: Path("new").write_text(""), "write"),
    "mkdir": (lambda: os.makedirs("a/b"), "write"),
    "mkfifo": (lambda: os.mkfifo("new"), "write"),
    "link": (lambda: os.link("old", "new"), "write"),
    "dir_fd": (lambda: create_in("folder"), "write"),
    "named by an id": (lambda: Path(f"{uuid.uuid4()}.txt").touch(), "new_path"),
    "by its start": (lambda: os.mkdir(f"run{uuid.uuid4().hex[:4]}"), "new_path"),
    "by a token": (lambda: os.mkdir(secrets.token_urlsafe(6)), "new_path"),
    "by letters": (lambda: os.mkdir(secrets.choice("xyz")), "new_path"),
    "by the time": (lambda: os.mkdir(time.strftime("%H-%M-%S")), "new_path"),
    "row of an id": (lambda: store(str(uuid.uuid4())), "write new_path"),
    "other row": (lambda: store("key"), "write"),
    "step's request": (lambda: in_step(send, b"GET /a HTTP/1.1\r\n\r\n"), "step_connection"),
    "step's protocol": (lambda: in_step(send, b"*1\r\n"), "step_connection"),
    "step's unix socket": (lambda: in_step(connect), "step_connection"),
    "step's process": (lambda: step(send, process=True)(b"*1"), "step_connection"),
    "step's judge": (
        lambda: in_step(send, b"POST /v1/chat/completions HTTP/1.1\r\nHost: judge\r\n\r\n"),
        "",
    ),
    "repeatable step": (lambda: step(send, repeatable=True)(b"*1"), ""),
    "new database": (lambda: sqlite3.connect("new").close(), "new_path"),
    "move": (lambda: shutil.move("old", "new"), "write"),
    "append": (lambda: open("old", "a").close(), "write"),
    "truncate": (lambda: os.truncate("old", 0), "write"),
    "chmod": (lambda: os.chmod("old", 0o600), "write"),
    "rmtree": (lambda: shutil.rmtree("folder"), "write"),
    "through a link": (write_through_link, "write"),
    "step given files": (lambda: step(str)(Path(tempfile.mkdtemp())), "step_files"),
    "step on files": (lambda: in_step(create_in, tempfile.mkdtemp()), "step_files"),
    "command on files": (lambda: in_step(os.system, f"ls {tempfile.mkdtemp()}"), "step_files"),
    "child beside files": (lambda: (tempfile.mkdtemp(), step(spawn)()), "step_files"),
    "read": (lambda: Path("old").read_text(), ""),
    "null": (lambda: Path(os.devnull).write_text("text"), ""),
    "existing folder": (lambda: Path("folder").mkdir(exist_ok=True), ""),
    "missing file": (lambda: Path("new").unlink(missing_ok=True), ""),
    "import": (lambda: importlib.import_module("writes_on_import"), ""),
    "logging": (lambda: logging.FileHandler("log").close(), ""),
    "lookups": (lambda: (platform.architecture(), ctypes.util.find_library("c")), ""),
    "steps": (lambda: (step(os.system)("true"), step(use_temporary_files)()), ""),
    "thread pool": (use_thread_pool, ""),
    "files of a thread": (lambda: in_thread(use_temporary_files), ""),
    "process step": (lambda: step(int, process=True)(), ""),
    "awaited pool": (await_pool, ""),
    "temporary files": (use_temporary_files, ""),
}


@pytest.mark.parametrize("name", CASES)
async def test_an_action_is_noted_under_its_kind(noted, name):
    code, kinds = CASES[name]
    assert set(await noted(code)) == set(kinds.split())


@pytest.mark.parametrize("command", [["true", "a/secret"], "true a/secret"])
async def test_a_note_names_the_program_without_its_arguments(noted, command):
    def code():
        with suppress(FileNotFoundError):
            subprocess.call(command)

    assert await noted(code) == {"process": "starts a process (true)"}


@pytest.mark.parametrize(
    ("path", "sql", "writes"),
    [
        ("db", "select * from t", False),
        ("db", "create table if not exists t (a)", False),
        (":memory:", "insert into t values (1)", False),
        ("db", "with n as (select 1) insert into t select * from n", True),
        ("db", "drop table t", True),
    ],
)
async def test_only_writes_to_a_shared_database_are_noted(noted, path, sql, writes):
    with closing(sqlite3.connect(path, check_same_thread=False)) as database:
        database.execute("create table t (a)")
        assert bool(await noted(lambda: database.cursor().execute(sql))) == writes


@pytest.mark.parametrize(("is_step", "kind"), [(False, "connection"), (True, "step_connection")])
async def test_a_native_client_is_noted_at_each_use(noted, is_step, kind):
    class Curl:
        def perform(self):
            return "done"

    module = types.ModuleType("pycurl")
    module.Curl = Curl
    connections._patch_native_clients(module)
    shared = Curl()
    for _ in range(2):
        assert kind in await noted(step(shared.perform) if is_step else shared.perform)


async def test_only_writes_to_a_dbm_file_are_noted(noted):
    assert await noted(lambda: dbm.open("new", "c").close())
    assert not await noted(lambda: dbm.open("new").close())


async def test_a_finalizer_is_not_noted_for_the_run_that_triggers_it(noted):
    owners = [threading.Event()]
    weakref.finalize(owners[0], shutil.rmtree, "folder")
    assert await noted(owners.clear) == {}
    assert not await asyncio.to_thread(Path("folder").exists)
