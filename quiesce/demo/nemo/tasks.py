"""The stock NeMo Gym environments that the demo plays, with tasks of known length."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from typing import Any

from attrs import frozen

SIMPLE = "responses_api_agents.simple_agent.app:SimpleAgent"
GYMNASIUM = "responses_api_agents.gymnasium_agent.app:GymnasiumAgent"
# A llama.cpp grammar of the legal blackjack moves. Without it, a small LLM only chats.
CARD_MOVES = 'root ::= "<action>" ("hit" | "stand") "</action>"'
MIN_TURNS, MAX_TURNS = 9, 14

Task = dict[str, Any]


@frozen
class Stock:
    """A stock NeMo Gym environment.

    Attributes:
        server: Its resources server, as `module:Class`.
        agent: Its agent, as `module:Class`.
        task: Builds a task from a seed.
        turns: Returns the expected number of turns for a seed.
    """

    server: str
    agent: str
    task: Callable[[int], Task]
    turns: Callable[[int], int]


def turns_of(seed: int) -> int:
    """Return a number of turns from MIN_TURNS to MAX_TURNS that depends only on the seed."""
    digest = hashlib.sha256(f"turns {seed}".encode()).digest()
    return MIN_TURNS + digest[0] % (MAX_TURNS - MIN_TURNS + 1)


def _task(said: str, **more: Any) -> Task:
    """Build a NeMo Gym task with the user message `said` and the extra fields `more`."""
    asked = [{"role": "user", "content": said}]
    return {"responses_create_params": {"input": asked}, **more}


def _calls(calls: list[tuple[str, dict[str, Any]]]) -> str:
    """Return a prompt that tells the model to make these tool calls in order."""
    return f"Make these calls, one after the other, and say that you are done:\n{json.dumps(calls)}"


def counter(seed: int) -> Task:
    """Build a task that increments a counter several times, to a known total."""
    counts = [1 + (seed + turn) % 7 for turn in range(turns_of(seed))]
    calls = [("increment_counter", {"count": count}) for count in counts]
    return _task(_calls(calls), initial_count=seed, expected_count=seed + sum(counts))


def workplace(seed: int) -> Task:
    """Build a task that sends emails and then searches for them, which needs the session."""
    subject = f"Minutes {seed}"
    calls: list[tuple[str, dict[str, Any]]] = [
        (
            "email_send_email",
            {"recipient": "raj.patel@atlas.com", "subject": subject, "body": f"Part {part}"},
        )
        for part in range(1, turns_of(seed))
    ]
    calls.append(("email_search_emails", {"query": subject, "page_size": 50}))
    truth = [{"name": name, "arguments": json.dumps(given)} for name, given in calls]
    about = {"id": seed, "category": "workplace_assistant_email", "environment_name": "demo"}
    return _task(_calls(calls), ground_truth=truth, **about)


def conversation(seed: int) -> Task:
    """Build a multi-turn chat task whose expected answer is the seed."""
    follow_ups = [f"And then, {turn}?" for turn in range(1, turns_of(seed))]
    return _task(f"What comes next?\n{seed}", follow_ups=follow_ups, expected_answer=str(seed))


def cards(_: int) -> Task:
    """Build the blackjack task, which is the same for every seed."""
    return _task("Deal me in.")


STOCK = {
    "workplace": Stock(
        "resources_servers.workplace_assistant.app:WorkbenchResourcesServer",
        SIMPLE, workplace, turns_of,
    ),
    "counter": Stock(
        "resources_servers.example_session_state_mgmt.app:StatefulCounterResourcesServer",
        SIMPLE, counter, turns_of,
    ),
    "conversation": Stock(
        "resources_servers.example_multi_turn_gymnasium.app:ExampleMultiTurnEnv",
        GYMNASIUM, conversation, turns_of,
    ),
    "blackjack": Stock(
        "resources_servers.blackjack.app:BlackjackEnv", GYMNASIUM, cards, lambda _: 2
    ),
}  # fmt: skip
