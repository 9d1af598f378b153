"""Serve one of the agents in this folder, or the shop that they call.

    export QUIESCE_TOKEN=...  # use the same token for all servers and the trainer's GymCoordinator
    python serve.py shop 8103 SNAPSHOTS
    python serve.py openai_sdk:chat 8102 SNAPSHOTS http://127.0.0.1:8101 http://127.0.0.1:8103

SNAPSHOTS is the trainer's folder of snapshots. The first URL is the policy server, the proxy in
front of the model (docs/guide/agents.md). The second URL is the shop.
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
