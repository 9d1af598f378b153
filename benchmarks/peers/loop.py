"""The steps that all contenders share, and the commands of their processes."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import httpx
from attrs import frozen

from benchmarks.child import arguments, take_commands
from benchmarks.workload import CHAT, Message, Script, Shape, chat_request, checksum, reward_of
from quiesce.participants.gym.client.connections import ConnectionPool

# A message. The model's messages also have "logprobs" and "ids" (all tokens since its last reply).
Entry = dict[str, Any]


@frozen
class Setup:
    """What a contender is given. `variant` is one of its own options."""

    folder: Path
    model: str
    shape: Shape
    variant: str


@functools.cache
def setup() -> Setup:
    given = arguments()
    return Setup(**given | {"shape": Shape(**given["shape"])})


def script_of(number: int) -> Script:
    return Script(setup().shape, number, setup().shape.turns)


@functools.cache
def _client(_: asyncio.AbstractEventLoop) -> httpx.AsyncClient:
    """Return this event loop's client, which uses quiesce's connection pool.

    httpx's own pool is slow with many connections, which would count against the peers.
    """
    return httpx.AsyncClient(transport=ConnectionPool(), timeout=None)


def client() -> httpx.AsyncClient:
    return _client(asyncio.get_running_loop())


def messages_of(history: Iterable[Entry]) -> list[Message]:
    return [{"role": entry["role"], "content": entry["content"]} for entry in history]


async def generate(number: int, history: Sequence[Entry]) -> Entry:
    """Call the model. Only the new tokens are returned, so that a peer stores each token once."""
    request = chat_request(number, messages_of(history), with_ids=True)
    reply = (await client().post(setup().model + CHAT, json=request)).json()
    choice, known = reply["choices"][0], sum(len(entry.get("ids", ())) for entry in history)
    return choice["message"] | {
        "ids": reply["prompt_token_ids"][known:] + choice["token_ids"],
        "logprobs": [token["logprob"] for token in choice["logprobs"]["content"]],
    }


def checksum_of_history(history: Sequence[Entry]) -> str:
    ids, logprobs = (
        [value for entry in history for value in entry.get(key, ())] for key in ("ids", "logprobs")
    )
    return checksum(ids, logprobs, reward_of(history))


def contend(play_all: Callable[[], Awaitable[list[str]]]) -> None:
    """Run as a contender. `play_all` returns the checksum of each rollout's training row."""

    class Commands:
        play = staticmethod(play_all)

    asyncio.run(take_commands(Commands))
