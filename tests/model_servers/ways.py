"""The two ways to a model server: directly, and through a policy server."""

from __future__ import annotations

import uuid
from contextlib import aclosing, asynccontextmanager

from attrs import frozen

from quiesce.gym import PolicyServer
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http.listening import serving
from tests.gym_world import TOKEN, Rows
from tests.model_servers.expected import MARKED, NO_ROW

COLUMNS = {"ids": "token_ids", "logprobs": "logprobs", "prompt": "prompt_token_ids"}


@frozen
class Ways:
    """The direct URL and the policy server's URL for one model server.

    All calls share one policy server, because what it learns from one call must not prevent it
    from capturing another call's tokens.
    """

    direct: str
    policy: str
    rows: dict
    counts: dict


@asynccontextmanager
async def ways_to(direct, root, **options):
    sink = Rows()
    policy = PolicyServer("policy", direct, sink, root, TOKEN, **options)
    async with aclosing(policy), serving(policy.app, 0) as url:
        yield Ways(direct, url, sink.rows, policy._capture.counts)


async def through(ways, client, call):
    """Send a call as the first of a new rollout. Return the response and the captured row."""
    rollout = uuid.uuid4().hex
    marks = {wire.ROLLOUT: rollout, wire.RUN: "1.0", wire.LINEAGE: "0", wire.CALL: "call-1"}
    return await client(ways.policy, call, marks), ways.rows.get(f"{rollout}/call-1")


def captured(row):
    if row is None:
        return NO_ROW
    whole = {name for name in COLUMNS.values() if row[name]} - {*row["missing"].split()}
    return " ".join(word for word, name in COLUMNS.items() if name in whole) or MARKED


def verdict(heard, direct):
    return "same" if heard == direct else "DIFFERENT"
