"""A Gymnasium environment served over HTTP.

Its state depends only on the seed and the actions, so it needs no codec: quiesce saves the requests
and sends them again after a restore.

    QUIESCE_TOKEN=... python lake.py SNAPSHOTS PORT
"""

import os
import sys
from typing import Annotated

import gymnasium
from fastapi import Body, FastAPI, Header

from quiesce.gym import ResourceServer, serve

Rollout = Annotated[str, Header(alias="x-quiesce-rollout")]  # the rollout that makes the call
app, lakes = FastAPI(), {}


@app.post("/reset")
def reset(seed: Annotated[int, Body(embed=True)], rollout: Rollout):
    lakes[rollout] = gymnasium.make("FrozenLake-v1", is_slippery=True)
    position, _ = lakes[rollout].reset(seed=seed)
    return {"position": int(position)}


@app.post("/step")
def step(action: Annotated[int, Body(embed=True)], rollout: Rollout):
    position, reward, over, too_long, _ = lakes[rollout].step(action)
    if over or too_long:
        del lakes[rollout]
    return {"position": int(position), "reward": float(reward), "done": over or too_long}


def lake(root, token):
    """Return the resource server for the lakes.

    `root` is the folder of snapshots. `token` is the secret that protects the control routes.
    """
    return ResourceServer("lake", app, mode="replay", root=root, token=token)


if __name__ == "__main__":
    serve(lake(sys.argv[1], os.environ["QUIESCE_TOKEN"]).app, "127.0.0.1", int(sys.argv[2]))
