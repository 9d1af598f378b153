"""`report.py PORT ROLLOUT FILE`: tells the witness outside that a command really runs.

FILE has the token of the last such report. It is saved with the sandbox, so the tokens form the
chain of commands that led to these files.
"""

import os
import socket
import sys


def main(port: str, rollout: str, path: str) -> None:
    with open(path, "a+b") as file, socket.socket() as witness:
        file.seek(0)
        witness.connect(("127.0.0.1", int(port)))
        witness.sendall(f"{rollout} {os.environ['AGENT_TURN']} ".encode() + file.read() + b"\n")
        file.truncate(0)
        file.write(witness.makefile("rb").read())


if __name__ == "__main__":
    main(*sys.argv[1:])
