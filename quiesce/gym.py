"""The agent, policy and resource servers that run rollouts, and the participant that saves them.

`Gym`, `GymServer` and `GymCoordinator` run in the trainer. The servers need the extra `server`.
`NemoGymActor` and `checkpointed` are older names of `GymCoordinator` and
`checkpointed_nemo_server`.
"""

from typing import TYPE_CHECKING, Any

from quiesce.fsm.ports.importing import missing_extra
from quiesce.participants.gym.client.actor import GymCoordinator, NemoGymActor, start_actor
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.participant import Gym
from quiesce.participants.gym.protocol.ends import Outage
from quiesce.participants.gym.protocol.wire import RunReply, RunRequest

if TYPE_CHECKING:
    from quiesce.participants.gym.servers.agent.server import AgentServer
    from quiesce.participants.gym.servers.nemo.wrapping import (
        checkpointed,
        checkpointed_nemo_server,
    )
    from quiesce.participants.gym.servers.policy.model_servers import PauseRoutes
    from quiesce.participants.gym.servers.policy.server import PolicyServer
    from quiesce.participants.gym.servers.policy.sink import HttpSink, receiving
    from quiesce.participants.gym.servers.program.server import Finished, ProgramServer
    from quiesce.participants.gym.servers.resource.server import ResourceServer
    from quiesce.participants.gym.servers.resource.sessions import SessionCodec
    from quiesce.participants.gym.servers.serve import serve
    from quiesce.participants.replay.steps import StepFailed, step

__all__ = [
    "AgentServer",
    "Finished",
    "Gym",
    "GymCoordinator",
    "GymServer",
    "HttpSink",
    "NemoGymActor",
    "Outage",
    "PauseRoutes",
    "PolicyServer",
    "ProgramServer",
    "ResourceServer",
    "RunReply",
    "RunRequest",
    "SessionCodec",
    "StepFailed",
    "checkpointed",
    "checkpointed_nemo_server",
    "receiving",
    "serve",
    "start_actor",
    "step",
]

_SERVERS = {
    "AgentServer": "participants.gym.servers.agent.server",
    "Finished": "participants.gym.servers.program.server",
    "HttpSink": "participants.gym.servers.policy.sink",
    "PauseRoutes": "participants.gym.servers.policy.model_servers",
    "PolicyServer": "participants.gym.servers.policy.server",
    "ProgramServer": "participants.gym.servers.program.server",
    "ResourceServer": "participants.gym.servers.resource.server",
    "SessionCodec": "participants.gym.servers.resource.sessions",
    "StepFailed": "participants.replay.steps",
    "checkpointed": "participants.gym.servers.nemo.wrapping",
    "checkpointed_nemo_server": "participants.gym.servers.nemo.wrapping",
    "receiving": "participants.gym.servers.policy.sink",
    "serve": "participants.gym.servers.serve",
    "step": "participants.replay.steps",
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
