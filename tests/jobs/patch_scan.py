"""An agent and a tool that find quiesce's code in other packages, without asking quiesce."""

import asyncio
import importlib.util
import json
import signal
import sys
import types

from quiesce.gym import step

LATE_MODULES = ("aiohttp", "numpy.random", "urllib3")


def is_ours(value):
    if type(value) in (staticmethod, classmethod):
        value = value.__func__
    if type(value) is types.FunctionType:
        return value.__globals__.get("__name__", "").startswith("quiesce.")
    is_cache = type(value).__name__ == "_lru_cache_wrapper" and hasattr(value, "of_a_run")
    return is_cache or (callable(value) and str(type(value).__module__).startswith("quiesce."))


def patched():
    """Return all names of each replacement, which `from time import time` multiplies."""
    names = {}
    for name, module in sys.modules.copy().items():
        if name.partition(".")[0] in ("quiesce", "tests", "__main__", "__mp_main__"):
            continue
        members = getattr(module, "__dict__", {}).copy()
        for key, value in list(members.items()):
            if issubclass(type(value), type):
                members |= {f"{key}.{method}": each for method, each in vars(value).items()}
        for key, value in members.items():
            if is_ours(value):
                names.setdefault(id(value), []).append(f"{name}.{key}")
    return list(names.values())


def set_an_alarm():
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.alarm(1000)
    signal.alarm(0)


async def tool(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": json.dumps(patched()).encode()})


async def agent(task, http):
    for name in filter(importlib.util.find_spec, LATE_MODULES):
        importlib.import_module(name)
    await asyncio.to_thread(set_an_alarm)
    await step(asyncio.sleep)(0)
    return {"worker": patched(), "tool": (await http.post("http://tool/")).json()}
