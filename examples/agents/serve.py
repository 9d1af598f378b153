"""Serves an agent of this folder, or the shop:

    export QUIESCE_TOKEN=...  # the same for all servers, and the trainer's GymCoordinator
    python serve.py shop 8103 SNAPSHOTS
    python serve.py openai_sdk:chat 8102 SNAPSHOTS http://127.0.0.1:8101 http://127.0.0.1:8103

SNAPSHOTS is the trainer's folder of snapshots; the URLs are those of the policy server, which
stands before the model (docs/guide/agents.md), and of the shop.
"""

import os
import sys
from importlib import import_module

from shop import shop

from quiesce.gym import AgentServer, serve


def agent(name, root, token, policy, tools):
    module, _, loop = name.partition(":")
    servers = {"policy": policy, "shop": tools}
    return AgentServer(module, getattr(import_module(module), loop), servers, root, token)


if __name__ == "__main__":
    name, port, root, *urls = sys.argv[1:]
    token = os.environ["QUIESCE_TOKEN"]
    server = shop(root, token) if name == "shop" else agent(name, root, token, *urls)
    serve(server.app, "127.0.0.1", int(port))
