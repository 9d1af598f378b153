"""Agents that time their own work, or their model calls, while the test pauses their job."""

import asyncio
import contextlib
import functools
import os
import queue
import select
import shlex
import subprocess
import threading
import time
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from multiprocessing import get_context
from pathlib import Path

import anyio.to_thread
import httpx

from quiesce import checkpointed, elapsed
from quiesce.gym import step
from tests.jobs.agents import blocking_client, client
from tests.jobs.drilled_agents import _request
from tests.jobs.model import wait_until

LIMIT_S = 1.0
BLOCKED_S = 6.0
STARTED = {}
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
LOCKS = {"lock": threading.Lock(), "semaphore": threading.Semaphore()}


def true_s(clock=time.CLOCK_MONOTONIC):
    return time.clock_gettime(clock)  # quiesce leaves this function alone.


def timed(function, *arguments):
    began_s = time.perf_counter()
    function(*arguments)
    return time.perf_counter() - began_s


def in_pool(function, *arguments, pool=ThreadPoolExecutor):
    with pool() as executor:
        executor.submit(function, *arguments).result()


def in_thread(function, *arguments):
    thread = threading.Thread(target=function, args=arguments)
    thread.start()
    thread.join()


def process_pool():
    return ProcessPoolExecutor(1, get_context("spawn"))


async def in_subprocess(command):
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
    await process.communicate()


async def in_process_pool(command):
    pool = ProcessPoolExecutor(1, get_context("fork"))
    try:
        await asyncio.get_running_loop().run_in_executor(pool, subprocess.call, command)
    finally:
        pool.shutdown(wait=False)


def on_other_loop(command):
    """Give each program its own loop, because a fork beside `Popen` can keep that blocked."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return asyncio.run_coroutine_threadsafe(in_subprocess(command), loop)


@functools.cache
def shared_workers():
    """Return the queue of two threads, which the first rollout that needs them starts."""

    def serve():
        while True:
            command, result = work.get()
            result.set_result(subprocess.call(command))

    work = queue.Queue()
    for _ in range(2):
        threading.Thread(target=serve, daemon=True).start()
    return work


def by_shared_worker(command):
    shared_workers().put((command, result := Future()))
    return result


AWAITED = {
    "other loop": lambda command: asyncio.wrap_future(on_other_loop(command)),
    "shared worker": lambda command: asyncio.wrap_future(by_shared_worker(command)),
    "to_thread": lambda command: asyncio.to_thread(subprocess.call, command),
    "anyio": lambda command: anyio.to_thread.run_sync(subprocess.call, command),
    "subprocess": in_subprocess,
    "process_pool": in_process_pool,
}
BLOCKING = {
    "waits for other loop": lambda command: on_other_loop(command).result(),
    "waits for shared worker": lambda command: by_shared_worker(command).result(),
    "direct": subprocess.call,
    "pool": lambda command: in_pool(subprocess.call, command),
    "thread": lambda command: in_thread(subprocess.call, command),
    "waits_for_process_pool": lambda command: in_pool(subprocess.call, command, pool=process_pool),
}


def program(task, until="end"):
    script = f"cd {task['folder']}; touch began$$; until [ -e {until} ]; do sleep 0.1; done"
    return ["sh", "-c", script]


def count_begun(folder):
    return len(list(Path(folder).glob("began*")))


async def grader(task):
    """Time a program that runs until the test lets it end."""
    await client.send(_request("go"))
    command = program(task)
    if task["way"] in BLOCKING:
        return await asyncio.to_thread(timed, BLOCKING[task["way"]], command)
    began_s = asyncio.get_running_loop().time()
    try:
        async with asyncio.timeout(task.get("limit_s")):
            await AWAITED[task["way"]](command)
    except TimeoutError:
        return -1
    return asyncio.get_running_loop().time() - began_s


async def _races(command, limit_s):
    running = asyncio.create_task(in_subprocess(command))
    sleeping = asyncio.create_task(asyncio.sleep(limit_s))
    await asyncio.wait([running, sleeping], return_when=asyncio.FIRST_COMPLETED)
    return running.done()


async def _kills(command, limit_s):
    process = await asyncio.create_subprocess_exec(*command)
    timer = asyncio.get_running_loop().call_later(limit_s, process.kill)
    await process.wait()
    timer.cancel()
    return not process.returncode


async def _calls_back(command, limit_s):
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()

    def run():
        subprocess.call(command)
        loop.call_soon_threadsafe(ended.set)

    threading.Thread(target=run).start()
    return await asyncio.wait_for(ended.wait(), limit_s)


async def _reads_line(command, limit_s):
    script = f"{command[-1]}; echo ended; read next"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    shell = await asyncio.create_subprocess_shell(script, **pipes)
    try:
        return bool(await asyncio.wait_for(shell.stdout.readline(), limit_s))
    finally:
        shell.kill()


async def _polls(command, limit_s):
    result = ThreadPoolExecutor().submit(subprocess.call, command)
    for _ in range(round(limit_s * 10)):
        if result.done():
            break
        await asyncio.sleep(0.1)
    return result.done()


async def _in_threads_budget(command, limit_s):
    async def episode():
        process = await asyncio.create_subprocess_exec(*command)
        async with asyncio.timeout(limit_s):
            await _ask_in_own_loop("go")
            await process.wait()
        return True

    return await asyncio.to_thread(asyncio.run, episode())


_DEADLINES = _races, _kills, _calls_back, _reads_line, _polls, _in_threads_budget
DEADLINES = {each.__name__: each for each in _DEADLINES}


async def sets_deadline(task):
    """Score 1 if a program ends before a deadline of its own making."""
    await client.send(_request("go"))
    with contextlib.suppress(TimeoutError):
        return float(await DEADLINES[task["way"]](program(task), task["limit_s"]))
    return 0.0


async def _start_subprocess(command):
    return (await asyncio.create_subprocess_exec(*command)).wait


async def _start_popen(command):
    return partial(asyncio.to_thread, subprocess.Popen(command).wait)  # noqa: ASYNC220


async def _start_worker(kind, command):
    worker = kind(target=subprocess.call, args=[command])
    worker.start()
    return partial(asyncio.to_thread, worker.join)


async def _start_in_pool(pool, command):
    return partial(asyncio.wrap_future, pool().submit(subprocess.call, command))


async def _start_in_multiprocessing_pool(method, command):
    pool = get_context("spawn").Pool(1)
    result = getattr(pool, method)(subprocess.call, [command])
    return partial(asyncio.to_thread, lambda: (result.get(), pool.terminate()))


async def _start_task(command):
    task = asyncio.create_task(asyncio.to_thread(subprocess.call, command))
    return lambda: task


async def _start_in_step(command):
    def start():
        STARTED[id(command)] = subprocess.Popen(command)

    await asyncio.to_thread(step(start))
    return partial(asyncio.to_thread, STARTED[id(command)].wait)


async def _start_with_output(command):
    process = subprocess.Popen(command, stdout=subprocess.PIPE)  # noqa: ASYNC220
    return partial(asyncio.to_thread, process.stdout.read)


async def _start_in_polling_worker(command):
    def serve():
        while True:
            with contextlib.suppress(queue.Empty):
                return os.spawnvp(os.P_WAIT, "sh", work.get(timeout=0.01))

    work = queue.Queue()
    worker = threading.Thread(target=serve)
    worker.start()
    await asyncio.sleep(0.1)
    work.put(command)
    return partial(asyncio.to_thread, worker.join)


async def _start_with_flag(command):
    codes = []
    threading.Thread(target=lambda: codes.append(subprocess.call(command))).start()

    async def wait():
        while not codes:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    return wait


def _line_for_shell(command):
    return f"{shlex.join(command)}; echo\n".encode()


async def _start_in_shell(command):
    shell = subprocess.Popen("sh", bufsize=0, **PIPES)  # noqa: ASYNC220
    STARTED[shell.pid] = shell
    shell.stdin.write(_line_for_shell(command))
    return partial(asyncio.to_thread, shell.stdout.readline)


async def _start_in_async_shell(command):
    shell = await asyncio.create_subprocess_exec("sh", **PIPES)
    STARTED[shell.pid] = shell
    shell.stdin.write(_line_for_shell(command))
    return shell.stdout.readline


async def _start_in_lasting_worker(kind, command):
    def serve():
        os.spawnvp(os.P_WAIT, "sh", command)
        report()
        threading.Event().wait()

    channel = kind()
    match channel:
        case threading.Event():
            report, wait = channel.set, channel.wait
        case Future():
            report, wait = partial(channel.set_result, None), channel.result
        case _:
            report, wait = partial(channel.put, None), channel.get
    _start_daemon(serve)
    return partial(asyncio.to_thread, wait)


async def _start_after_call(start, command):
    def work():
        blocking_client.send(_request("free"))
        os.spawnvp(os.P_WAIT, "sh", command)
        has_ended.set()

    has_ended = threading.Event()
    await asyncio.to_thread(start, work)
    return partial(asyncio.to_thread, has_ended.wait)


def _start_daemon(work):
    threading.Thread(target=work, daemon=True).start()


# Each starts a program, and returns a function that waits for its end.
BACKGROUND = {
    "subprocess": _start_subprocess,
    "Popen": _start_popen,
    "Thread": partial(_start_worker, threading.Thread),
    "Process": partial(_start_worker, get_context("spawn").Process),
    "thread pool": partial(_start_in_pool, ThreadPoolExecutor),
    "process pool": partial(_start_in_pool, process_pool),
    "apply_async": partial(_start_in_multiprocessing_pool, "apply_async"),
    "map_async": partial(_start_in_multiprocessing_pool, "map_async"),
    "task": _start_task,
    "step": _start_in_step,
    "output": _start_with_output,
    "polling worker": _start_in_polling_worker,
    "flag": _start_with_flag,
    "thread that has called": partial(_start_after_call, _start_daemon),
    "item that has called": partial(_start_after_call, lambda it: ThreadPoolExecutor().submit(it)),
    "shell": _start_in_shell,
    "async shell": _start_in_async_shell,
    "worker with an event": partial(_start_in_lasting_worker, threading.Event),
    "worker with a future": partial(_start_in_lasting_worker, Future),
    "worker with a queue": partial(_start_in_lasting_worker, queue.Queue),
    "worker with a simple queue": partial(_start_in_lasting_worker, queue.SimpleQueue),
}


async def works_beside_call(task):
    """Return how long a program and a held call took together, or whether they met a limit."""

    async def episode():
        wait = await BACKGROUND[task["way"]](program(task))
        await asyncio.to_thread(wait_until, lambda: count_begun(task["folder"]) >= task["programs"])
        began_s = 0 if task["limit_s"] else time.monotonic()
        async with asyncio.timeout(task["limit_s"]):
            Path(task["folder"], f"began {task['way']}").touch()  # noqa: ASYNC240
            await _ask_in_own_loop("held")
            await wait()
        return 1.0 if task["limit_s"] else time.monotonic() - began_s

    await client.send(_request("free"))
    with contextlib.suppress(TimeoutError):
        return await (asyncio.to_thread(asyncio.run, episode()) if task["in_thread"] else episode())
    return 0.0


def calls_late_beside_work(task):
    """Return how long a program took, beside a call that a save has held before it was sent."""
    blocking_client.send(_request("free"))
    began_s = time.monotonic()
    with subprocess.Popen(program(task)):
        subprocess.call(program(task, until="held"))
        Path(task["folder"], "calling").touch()
        blocking_client.send(_request("free"))
    return time.monotonic() - began_s


async def keeps_helpers(task):
    """Limit a call beside an idle pool and a heartbeat, and after other work."""
    stop = threading.Event()
    heartbeat = threading.Thread(target=lambda: any(iter(partial(stop.wait, 0.1), True)))
    heartbeat.start()
    pool = process_pool()
    await asyncio.wrap_future(pool.submit(int))
    await asyncio.to_thread(in_thread, subprocess.call, ["true"])
    async with asyncio.timeout(LONG_LIMIT_S):
        await client.send(_request("held"))
        pool.shutdown()
        stop.set()
        heartbeat.join()
    return 1.0


def keeps_idle_work(task):
    """Time a call beside a watchdog, waiting threads, and a process that has already exited."""
    began_s = time.monotonic()
    watchdog = threading.Timer(600, int)
    watchdog.start()
    work = queue.Queue()
    threading.Thread(target=work.get).start()
    _start_daemon(queue.SimpleQueue().get)
    _start_daemon(asyncio.new_event_loop().run_forever)
    with subprocess.Popen(["true"]) as process:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        blocking_client.send(_request("held"))
    watchdog.cancel()
    work.put(None)
    blocking_client.send(_request("free"))
    return time.monotonic() - began_s


def calls_in_threads(task):
    """Time calls from a thread's event loop and from a pool, whose second item has to queue."""
    began_s = time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        replies = pool.map(blocking_client.send, [_request("held"), _request("queued")])
        in_thread(asyncio.run, _ask_in_own_loop("held too"))
        list(replies)
    return time.monotonic() - began_s


async def two_programs(task):
    """Return by how much the second of two programs has outlasted the first."""

    async def end_of(command):
        if task["way"] == "polls":
            process = await asyncio.to_thread(subprocess.Popen, command)
            while process.poll() is None:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        else:
            await AWAITED[task["way"]](command)
        return time.perf_counter()

    await client.send(_request("go"))
    first_s, second_s = await asyncio.gather(end_of(program(task, "half")), end_of(program(task)))
    return second_s - first_s


@dataclass
class Note:
    at_s: float = field(default_factory=time.time)
    date: datetime = field(default_factory=datetime.now)


BOUND_CLOCKS = {
    "dataclass": lambda: Note().at_s,
    "datetime": lambda: Note().date.timestamp(),
    "argument": lambda clock=time.time: clock(),
}
PROCESS_STEPS = {"date": step(lambda: time.time(), process=True)}


def compares_clocks(task, clock=time.monotonic):
    blocking_client.send(_request("held"))
    library = {"__name__": "cache", "__file__": "/site-packages/cache.py", "clock": clock}
    assert time.monotonic() <= clock() <= eval("clock()", library) <= time.monotonic()
    return time.time() <= (BOUND_CLOCKS | PROCESS_STEPS)[task["way"]]() + 1e-5 <= time.time() + 1e-4


def converse(task):
    Path(task["folder"], f"began{task['way']}{task['generation']}").write_text("")
    with LOCKS.get(task["way"], contextlib.nullcontext()):
        for text in ("held", "free"):
            blocking_client.send(_request(text))


def beat(stop):
    while not stop:
        time.time()
        time.sleep(0.01)


CALLERS = {
    "direct": converse,
    "lock": converse,
    "semaphore": converse,
    "heartbeat": converse,
    "pool": lambda task: in_pool(converse, task),
    "thread": lambda task: in_thread(converse, task),
    "own_loop": lambda task: asyncio.run(asyncio.to_thread(converse, task)),
}


async def caller(task):
    """Return how much of the true time the rollout's time limits have left out."""
    began_s = true_s() - elapsed()
    stop = [] if task["way"] == "heartbeat" else [True]
    heartbeat = asyncio.create_task(asyncio.to_thread(beat, stop))
    await asyncio.to_thread(CALLERS[task["way"]], task)
    stop.append(True)
    await heartbeat
    return {
        "left_out_s": true_s() - elapsed() - began_s,
        "is_true": true_s(time.CLOCK_REALTIME) - 1e-6 <= time.time(),
    }


LONG_LIMIT_S = 8.0


def with_client_limit():
    request = _request("held")
    request.extensions["timeout"] = httpx.Timeout(LONG_LIMIT_S).as_dict()
    return request


async def _ask_in_own_loop(text):
    async with httpx.AsyncClient(timeout=None) as own:
        await own.send(_request(text))


def in_own_loop():
    asyncio.run(asyncio.wait_for(_ask_in_own_loop("held"), LONG_LIMIT_S))


LIMITED = {
    "a thread's loop": lambda: asyncio.to_thread(in_own_loop),
    "asyncio": lambda: asyncio.wait_for(client.send(_request("held")), LONG_LIMIT_S),
    "client": lambda: client.send(with_client_limit()),
    "blocking client": lambda: asyncio.to_thread(blocking_client.send, with_client_limit()),
}


async def limited(task):
    """Make a call under a time limit, beside a heartbeat thread."""
    stop = []
    threading.Thread(target=beat, args=[stop]).start()
    try:
        await LIMITED[task["way"]]()
    finally:
        stop.append(True)
    return 1.0


async def date_tool(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"%r" % time.time()})


async def dates(task, http):
    """Return its own last date, if the task asks for that, and its tool's."""
    for text in ("free", "held"):
        await client.send(_request(f"{text} {task}"))
        seen = [(await http.post("http://tool/")).json()]
        seen += [time.time()] if task["reads"] else []
    return {"seen": seen}


def clock_reading(task):
    began_s = time.time()
    blocking_client.send(_request("go"))
    return began_s


def _times_call_in_thread():
    took_s = []
    in_thread(lambda: took_s.append(timed(blocking_client.send, _request("thread"))))
    return took_s[0]


async def _times_call_in_loop():
    began_s = asyncio.get_running_loop().time()
    await asyncio.wait_for(_ask_in_own_loop("loop"), 3600)
    return asyncio.get_running_loop().time() - began_s


THREAD_CLOCKS = {
    "job": lambda: timed(blocking_client.send, _request("job")),
    "thread": _times_call_in_thread,
    "loop": lambda: asyncio.run(_times_call_in_loop()),
}


def times_call_in_thread(task):
    took_s = THREAD_CLOCKS[task["way"]]()
    blocking_client.send(_request(f"held {task}"))
    return took_s


def calls_in_pause(task):
    """Begin a call under a time limit in a thread's event loop, once the job is paused."""
    asks = {
        "async": lambda: _ask_in_own_loop("go"),
        "blocking": lambda: asyncio.to_thread(blocking_client.send, _request("go")),
    }
    subprocess.call(program(task))
    asyncio.run(asyncio.wait_for(asks[task["way"]](), LONG_LIMIT_S))
    return 1.0


async def abandons_anyio_thread(task):
    """Give up on a thread, and time a model call while that thread still works."""
    await client.send(_request("free"))
    with anyio.move_on_after(LIMIT_S):
        await anyio.to_thread.run_sync(time.sleep, task["work_s"], abandon_on_cancel=True)
    await asyncio.sleep(0.1)
    began_s = time.monotonic()
    await client.send(_request("held"))
    return time.monotonic() - began_s


async def sleeps_in_anyio_thread(task):
    await anyio.to_thread.run_sync(time.sleep, task["work_s"])
    return os.getpid()


async def waits_for_anyio_thread():
    """Return whether a thread has ended by the time its wait is cancelled. anyio decides that."""
    ended = threading.Event()
    with contextlib.suppress(TimeoutError):
        work = anyio.to_thread.run_sync(lambda: (time.sleep(2 * LIMIT_S), ended.set()))
        await asyncio.wait_for(work, LIMIT_S / 2)
    return float(ended.is_set())


async def leaves_anyio_thread(task):
    """Start that wait in the first rollout, and take its result in the second."""
    if "anyio" not in STARTED:
        STARTED["anyio"] = asyncio.create_task(waits_for_anyio_thread())
        await asyncio.sleep(LIMIT_S / 10)
        return 0
    return await STARTED["anyio"]


async def gives_up_on_model(task):
    """Raise an error of its own if the first reply is late. Some limits leave that call open."""
    request = _request(task["name"])
    match task.get("limit"):
        case None:
            await client.send(request)
            return 1.0
        case "wait":
            has_reply, _ = await asyncio.wait(
                [asyncio.create_task(client.send(request))], timeout=3
            )
        case "thread":
            thread = threading.Thread(target=blocking_client.send, args=[request])
            thread.start()
            await asyncio.to_thread(thread.join, 3)
            has_reply = not thread.is_alive()
        case limit:
            is_async = limit == "wait_for"
            call = (
                client.send(request)
                if is_async
                else asyncio.to_thread(blocking_client.send, request)
            )
            has_reply = False
            with contextlib.suppress(TimeoutError):
                has_reply = await asyncio.wait_for(call, 3)
    if not has_reply:
        raise RuntimeError("The model is too slow.")
    return 1.0


async def scores_late_reply(task):
    """Score 0 if the first reply is late. Without the task's file, the grader fails or waits."""
    reward = 0.0
    with contextlib.suppress(RuntimeError):
        reward = await gives_up_on_model(task)
    if task.get("grades_slowly"):
        await asyncio.to_thread(wait_until, Path(task["repair"]).exists)
    os.stat(task["repair"])
    return reward


async def calls_beside_thread(task):
    """Wait for a thread within a time limit, and call the model after two seconds of that."""
    working = asyncio.create_task(asyncio.to_thread(wait_until, Path(task["go"]).exists))
    try:
        async with asyncio.timeout(task["limit_s"]):
            await asyncio.sleep(2)
            await client.send(_request(task["name"]))
            await working
    except TimeoutError:
        os.mkdir(task["go"])
        return 0.0
    return 1.0


def calls_beside_own_thread(task):
    """Return how long a call took, and how many half seconds a thread has worked beside it."""
    began, ended, ticks = threading.Event(), threading.Event(), []

    def work():
        if task["where"] == "calls first":
            blocking_client.send(_request("first"))
        began.set()
        while not ended.is_set():
            ticks.append(select.select([], [], [], 0.5))

    with ThreadPoolExecutor(1) as pool:
        (_start_daemon if task["where"] == "plain" else pool.submit)(work)
        began.wait()
        try:
            result = {"took_s": timed(blocking_client.send, _request("slow")), "ticks": len(ticks)}
            blocking_client.send(_request("held"))
        finally:
            ended.set()
    return result


def calls_beside_timer(task):
    """Return whether a timer has fired during a call."""
    has_fired = threading.Event()
    timer = threading.Timer(task["limit_s"], has_fired.set)
    timer.start()
    blocking_client.send(_request("slow"))
    reward = float(has_fired.is_set())
    timer.cancel()
    blocking_client.send(_request("held"))
    return reward


def _counted_work(path):
    time.sleep(BLOCKED_S)
    with open(path, "a") as calls:
        calls.write(".")


class Worker:
    def work(self, path):
        _counted_work(path)


CheckpointedWorker = checkpointed("work")(Worker)


def _block(task):
    works = {"step": step(_counted_work), "method": CheckpointedWorker().work}
    works.get(task["work"], lambda _: time.sleep(BLOCKED_S))(task["calls"])


async def waits_after_blocking_work(task):
    """Block the event loop in a step or a method, wait for a file, and return the time taken."""
    if task["calls_first"]:
        await client.send(_request("first"))
    began_s = time.time()
    _block(task)
    await asyncio.to_thread(wait_until, Path(task["go"]).exists)
    return time.time() - began_s


async def calls_after_blocking_work(task):
    """Block the event loop, and then call the model within a shorter time than that has taken."""
    _block(task)
    try:
        await asyncio.wait_for(client.send(_request("held")), BLOCKED_S - 1)
    except TimeoutError:
        return 0.0
    return 1.0


async def sets_deadline_before_blocking_work(_):
    """Return whether a deadline that blocking work has passed precedes a shorter, later timer."""
    loop = asyncio.get_running_loop()
    deadline_s, is_due = loop.time() + 1, asyncio.Event()
    time.sleep(1)  # noqa: ASYNC251
    loop.call_at(deadline_s, is_due.set)
    await asyncio.sleep(0.5)
    return float(is_due.is_set())
