"""Forks Ray workers from the caller, because importing a trainer takes longer than an attempt.

Ray runs this file instead of Python. It passes its command line to the process that forks.
"""

import gc
import json
import os
import runpy
import socket
import sys
from multiprocessing import get_context


def serve():
    """Start the fork server and return Ray's `py_executable`. Call this before `ray.init`."""
    name = f"warm_workers_{os.getpid()}"
    with socket.create_server(f"\0{name}", family=socket.AF_UNIX) as server:
        gc.freeze()  # Otherwise each fork's first collection would copy the entire heap.
        get_context("fork").Process(target=fork_for_each, args=[server], daemon=True).start()
    return f"{sys.executable} -I -S {__file__} {name}"


def fork_for_each(server):
    while True:
        line, _ = server.accept()
        if os.fork() == 0:
            sys.argv, environment = json.loads(line.makefile().readline())
            os.environ.update(environment)
            runpy.run_path(sys.argv[0], run_name="__main__")
            return
        line.close()


if __name__ == "__main__":
    with socket.socket(socket.AF_UNIX) as line:
        line.connect(f"\0{sys.argv[1]}")
        line.sendall(json.dumps([sys.argv[2:], dict(os.environ)]).encode() + b"\n")
        line.recv(1)  # Stay alive, because Ray treats this process's exit as the worker's exit.
