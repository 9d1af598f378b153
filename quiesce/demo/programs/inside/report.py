"""`report.py PORT ROLLOUT FILE` tells a listener outside the sandbox that a command runs.

FILE holds the token of the previous report. It is saved with the sandbox, so the tokens form the
chain of commands that produced these files.
"""

import os
import socket
import sys


def main(port: str, rollout: str, path: str) -> None:
    """Tell the demo's listener on `port` that a command ran in this sandbox, for the audit.

    The file `path` holds the id of the previous command's log entry, and receives the new one.
    """
    with open(path, "a+b") as file, socket.socket() as witness:
        file.seek(0)
        witness.connect(("127.0.0.1", int(port)))
        witness.sendall(f"{rollout} {os.environ['AGENT_TURN']} ".encode() + file.read() + b"\n")
        file.truncate(0)
        file.write(witness.makefile("rb").read())


if __name__ == "__main__":
    main(*sys.argv[1:])
