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
    from quiesce._replay.steps import StepFailed, step
    from quiesce._servers.agent.server import AgentServer
    from quiesce._servers.nemo.wrapping import (
        checkpointed,
        checkpointed_nemo_server,
    )
    from quiesce._servers.policy.model_servers import PauseRoutes
    from quiesce._servers.policy.server import PolicyServer
    from quiesce._servers.policy.sink import HttpSink, receiving
    from quiesce._servers.program.server import Finished, ProgramServer
    from quiesce._servers.resource.options import SessionCodec
    from quiesce._servers.resource.server import ResourceServer
    from quiesce._servers.serve import serve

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
    "AgentServer": "_servers.agent.server",
    "Finished": "_servers.program.server",
    "HttpSink": "_servers.policy.sink",
    "PauseRoutes": "_servers.policy.model_servers",
    "PolicyServer": "_servers.policy.server",
    "ProgramServer": "_servers.program.server",
    "ResourceServer": "_servers.resource.server",
    "SessionCodec": "_servers.resource.options",
    "StepFailed": "_replay.steps",
    "checkpointed": "_servers.nemo.wrapping",
    "checkpointed_nemo_server": "_servers.nemo.wrapping",
    "receiving": "_servers.policy.sink",
    "serve": "_servers.serve",
    "step": "_replay.steps",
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
