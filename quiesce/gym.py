"""The agent, policy and resource servers that run rollouts, and the participant that saves them.

`Gym`, `GymServer` and `GymCoordinator` run in the trainer. The servers need the extra `server`.
"""

from typing import TYPE_CHECKING, Any

from quiesce.participants.gym.client.actor import GymCoordinator, start_actor
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.participant import Gym
from quiesce.participants.gym.protocol.ends import Outage
from quiesce.participants.gym.protocol.wire import RunReply, RunRequest
from quiesce.util.importing import missing_extra

if TYPE_CHECKING:
    from quiesce.integrations.nemo_gym.wrapping import checkpointed_nemo_server
    from quiesce.replay.steps import StepFailed, step
    from quiesce.sandboxes.program.server import Finished, ProgramServer
    from quiesce.servers.agent.server import AgentServer
    from quiesce.servers.policy.model_servers import PauseRoutes
    from quiesce.servers.policy.server import PolicyServer
    from quiesce.servers.policy.sink import HttpSink, receiving
    from quiesce.servers.resource.options import SessionCodec
    from quiesce.servers.resource.server import ResourceServer
    from quiesce.servers.serve import serve

__all__ = [
    "AgentServer",
    "Finished",
    "Gym",
    "GymCoordinator",
    "GymServer",
    "HttpSink",
    "Outage",
    "PauseRoutes",
    "PolicyServer",
    "ProgramServer",
    "ResourceServer",
    "RunReply",
    "RunRequest",
    "SessionCodec",
    "StepFailed",
    "checkpointed_nemo_server",
    "receiving",
    "serve",
    "start_actor",
    "step",
]

_SERVERS = {
    "AgentServer": "servers.agent.server",
    "Finished": "sandboxes.program.server",
    "HttpSink": "servers.policy.sink",
    "PauseRoutes": "servers.policy.model_servers",
    "PolicyServer": "servers.policy.server",
    "ProgramServer": "sandboxes.program.server",
    "ResourceServer": "servers.resource.server",
    "SessionCodec": "servers.resource.options",
    "StepFailed": "replay.steps",
    "checkpointed_nemo_server": "integrations.nemo_gym.wrapping",
    "receiving": "servers.policy.sink",
    "serve": "servers.serve",
    "step": "replay.steps",
}


def __getattr__(name: str) -> Any:
    """Import server classes on first use, because only they need starlette and uvicorn."""
    if name not in _SERVERS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    try:
        module = import_module(f"quiesce.{_SERVERS[name]}")
    except ModuleNotFoundError as error:
        raise missing_extra(name, "server", error) from error
    return getattr(module, name)
