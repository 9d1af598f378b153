"""Stock NeMo Gym servers as an environment of the demo."""

from __future__ import annotations

import json
import sys
from typing import Any

from attrs import frozen

from quiesce.demo.envs import Deployment, Env, Start
from quiesce.demo.nemo.tasks import CARD_MOVES, STOCK, Stock
from quiesce.demo.options import NEMO_GYM, Options
from quiesce.participants.gym.protocol.wire import Kind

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


@frozen
class NemoGym(Env):
    """A demo environment that runs on stock NeMo Gym servers.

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
        """Parse --env, which has the form `nemo-gym[:<environment>[+restart_only]]`."""
        name, _, more = options.env.removeprefix(NEMO_GYM).removeprefix(":").partition("+")
        name = name or ("blackjack" if options.policy == "llm" else "workplace")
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
        """Configure a server as `gym env start` does, with the full configuration and its name."""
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
        return Start("quiesce.demo.nemo.server", [stock, *own], env, self.python, imported)

    @property
    def _classes(self) -> dict[Kind, str]:
        """The stock class of each kind, as `module:Class`."""
        model = MODELS[self.model_server]
        return {"policy": model, "agent": self.stock.agent, "resource": self.stock.server}

    def _configuration(self, spec: Deployment) -> dict[str, Any]:
        """Return the configuration that NeMo Gym would read from YAML, with ports assigned."""
        head = {"host": "127.0.0.1", "port": spec.ports["upstream"]}  # never contacted
        whole: dict[str, Any] = {"head_server": head, "dry_run": False}
        for name, kind in spec.servers.items():
            settings = {"entrypoint": "app.py", "host": "127.0.0.1", "port": spec.ports[name]}
            settings |= self._settings(spec, name)
            whole[name] = {FOLDERS[kind]: {"demo": settings}}
        return whole

    def _settings(self, spec: Deployment, name: str) -> dict[str, Any]:
        """Return the NeMo Gym settings that are specific to the named server."""
        url = f"{spec.url('upstream')}/v1"
        match spec.servers[name], self.model_server:
            case "policy", "openai_model":
                return {"openai_base_url": url, "openai_api_key": "none", "openai_model": "demo"}
            case "policy", _:
                # llama.cpp does not return token ids in vLLM's format.
                llm = spec.options.policy == "llm"
                return {
                    "base_url": url, "api_key": "none", "model": "demo",
                    "return_token_id_information": not llm, "uses_reasoning_parser": False,
                    "extra_body": {"grammar": CARD_MOVES} if llm else None,
                }  # fmt: skip
            case "agent", _:
                tools = name.replace("agent", "tools")
                return {
                    "model_server": {"type": FOLDERS["policy"], "name": "policy"},
                    "resources_server": {"type": FOLDERS["resource"], "name": tools},
                    "max_steps": MAX_STEPS,
                }
        return {"domain": "agent"}
