"""Agents on verifiers' own harnesses and environments."""

from quiesce import VerifiersAgent

TASKSET = {"taskset": {"id": "notebook-env"}}
LOCAL = {"runtime": {"type": "subprocess"}}
CHAT = {**LOCAL, "harness": {"id": "null"}}

bash = VerifiersAgent({**TASKSET, "agent": LOCAL})
with_user = VerifiersAgent(
    {**TASKSET, "id": "user-sim", "assistant": CHAT, "user": {**CHAT, "max_turns": 2}}
)
picky = VerifiersAgent({"taskset": {"id": "picky-env"}, "agent": CHAT})
best_of_two = VerifiersAgent(
    {**TASKSET, "id": "best-of-n", "n": 2, "max_concurrent_agents": 2, "agent": CHAT}
)
