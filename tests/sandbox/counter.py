"""A server with in-memory state: `counter.py tcp|unix`. Query it with `counter.py ask tcp|unix`.

It responds with the number of requests so far. On TCP, it polls between requests.
"""

import os
import select
import socket
import sys

ADDRESSES = {"tcp": (socket.AF_INET, ("127.0.0.1", 8000)), "unix": (socket.AF_UNIX, "/tmp/counter")}


def serve(kind):
    with socket.socket(ADDRESSES[kind][0]) as listener:
        listener.bind(ADDRESSES[kind][1])
        listener.listen()
        print("ready", flush=True)
        os.close(1)
        count = 0
        while True:
            if select.select([listener], [], [], 0.05 if kind == "tcp" else None)[0]:
                with listener.accept()[0] as connection:
                    connection.sendall(b"%d" % (count := count + 1))


def ask(kind):
    with socket.socket(ADDRESSES[kind][0]) as connection:
        connection.connect(ADDRESSES[kind][1])
        print(connection.recv(9).decode())


if __name__ == "__main__":
    (ask if sys.argv[1] == "ask" else serve)(sys.argv[-1])
