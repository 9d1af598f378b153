"""Stock NeMo Gym servers as an environment of the job."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from typing import Any

from attrs import frozen

from quiesce.participants.gym.protocol.wire import Kind
from tests.assembled import frozenlake
from tests.assembled.envs import Deployment, Env, Start
from tests.assembled.options import NEMO_GYM, Options

SIMPLE = "responses_api_agents.simple_agent.app:SimpleAgent"
GYMNASIUM = "responses_api_agents.gymnasium_agent.app:GymnasiumAgent"
MIN_TURNS, MAX_TURNS = 9, 14
Task = dict[str, Any]
MODELS = {
    "openai_model": "responses_api_models.openai_model.app:SimpleModelServer",
    "vllm_model": "responses_api_models.vllm_model.app:VLLMModel",
}
FOLDERS: dict[Kind, str] = {
    "policy": "responses_api_models",
    "agent": "responses_api_agents",
    "resource": "resources_servers",
}
MAX_STEPS = 64  # for gymnasium_agent, whose default is 10


# -- stock environments, with tasks of known length ------------------------------------------------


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
    return frozenlake.turns_of(seed, MIN_TURNS, MAX_TURNS)


def _task(text: str, **more: Any) -> Task:
    """Build a NeMo Gym task with the user message `text` and the extra fields `more`."""
    messages = [{"role": "user", "content": text}]
    return {"responses_create_params": {"input": messages}, **more}


def _calls(calls: list[tuple[str, dict[str, Any]]]) -> str:
    """Return a prompt that tells the model to make these tool calls in order."""
    return f"Make these calls, one after the other, and say that you are done:\n{json.dumps(calls)}"


def counter(seed: int) -> Task:
    """Build a task that increments a counter several times, to a known total."""
    counts = [1 + (seed + turn) % 7 for turn in range(turns_of(seed))]
    calls = [("increment_counter", {"count": count}) for count in counts]
    return _task(_calls(calls), initial_count=seed, expected_count=seed + sum(counts))


def workplace(seed: int) -> Task:
    """Build a task that sends emails and searches for them, so it depends on the tool's state."""
    subject = f"Minutes {seed}"
    calls: list[tuple[str, dict[str, Any]]] = [
        (
            "email_send_email",
            {"recipient": "raj.patel@atlas.com", "subject": subject, "body": f"Part {part}"},
        )
        for part in range(1, turns_of(seed))
    ]
    calls.append(("email_search_emails", {"query": subject, "page_size": 50}))
    truth = [{"name": name, "arguments": json.dumps(arguments)} for name, arguments in calls]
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


# -- the job environment --------------------------------------------------------------------------


@frozen
class NemoGym(Env):
    """A job environment that runs on stock NeMo Gym servers.

    Attributes:
        stock: The NeMo Gym environment to play.
        mixed: Whether to add a second agent and tool server, whose sessions are not saved.
        model_server: The stock model server in front of the model.
    """

    stock: Stock
    mixed: bool
    model_server: str
    python: str
    waits_for_sink = False

    @classmethod
    def of(cls, options: Options) -> NemoGym:
        """Parse `options.env`, which has the form `nemo-gym[:<environment>[+restart_only]]`."""
        name, _, more = options.env.removeprefix(NEMO_GYM).removeprefix(":").partition("+")
        name = name or "workplace"
        python = options.gym_python or sys.executable
        return cls(STOCK[name], bool(more), options.model_server, python)

    def servers(self, _: int) -> dict[str, Kind]:
        """Return each server's kind by name, which is the same in every start of the job."""
        first: dict[str, Kind] = {"tools": "resource", "agent": "agent"}
        second: dict[str, Kind] = {"tools-2": "resource", "agent-2": "agent"} if self.mixed else {}
        return {**first, **second, "policy": "policy"}

    def prompt(self, seed: int) -> dict[str, Any]:
        """Return the task of the prompt group with this seed."""
        return self.stock.task(seed)

    def turns(self, seed: int) -> int:
        """Return roughly how many turns a rollout with this seed takes."""
        return self.stock.turns(seed)

    def server(self, spec: Deployment, name: str) -> Start:
        """Return how to start the named server, with the variables that `gym env start` sets."""
        stock = self._classes[spec.servers[name]]
        own = []
        if name == "policy":
            own = ["--sink", spec.places.sink.read_text(encoding="utf-8")]
        if spec.servers[name] == "resource":
            own = ["--effects", str(spec.places.effects)]
            own += ["--restart-only"] if name == "tools-2" else []
        env = {
            "NEMO_GYM_CONFIG_DICT": json.dumps(self._configuration(spec)),
            "NEMO_GYM_CONFIG_PATH": name,
            "QUIESCE_ROOT": str(spec.places.snapshots),
        }
        imported = [path.partition(":")[0] for path in self._classes.values()]
        return Start("tests.assembled.nemo_server", [stock, *own], env, self.python, imported)

    @property
    def _classes(self) -> dict[Kind, str]:
        """NeMo Gym's own class for the policy, agent and tool server, each as `module:Class`."""
        model = MODELS[self.model_server]
        return {"policy": model, "agent": self.stock.agent, "resource": self.stock.server}

    def _configuration(self, spec: Deployment) -> dict[str, Any]:
        """Return the configuration that NeMo Gym would read from YAML, with ports assigned."""
        head = {"host": "127.0.0.1", "port": spec.ports["upstream"]}  # never contacted
        config: dict[str, Any] = {"head_server": head, "dry_run": False}
        for name, kind in spec.servers.items():
            settings = {"entrypoint": "app.py", "host": "127.0.0.1", "port": spec.ports[name]}
            settings |= self._settings(spec, name)
            config[name] = {FOLDERS[kind]: {"demo": settings}}
        return config

    def _settings(self, spec: Deployment, name: str) -> dict[str, Any]:
        """Return the NeMo Gym settings that are specific to the named server."""
        url = f"{spec.url('upstream')}/v1"
        match spec.servers[name], self.model_server:
            case "policy", "openai_model":
                return {"openai_base_url": url, "openai_api_key": "none", "openai_model": "demo"}
            case "policy", _:
                return {
                    "base_url": url, "api_key": "none", "model": "demo",
                    "return_token_id_information": True, "uses_reasoning_parser": False,
                }  # fmt: skip
            case "agent", _:
                tools = name.replace("agent", "tools")
                return {
                    "model_server": {"type": FOLDERS["policy"], "name": "policy"},
                    "resources_server": {"type": FOLDERS["resource"], "name": tools},
                    "max_steps": MAX_STEPS,
                }
        return {"domain": "agent"}
