"""Decides with which parameters a call is sampled, and records them in its row (W90)."""

from __future__ import annotations

import json
from collections.abc import Mapping

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.servers.policy.loop_request import LoopRequest
from quiesce.participants.rollouts.sampling import Parameters, Sampling, checked_sampling

log = logger("quiesce.gym.policy")


class Sampler:
    """The sampling of one policy server. The arguments are those of `PolicyServer`."""

    def __init__(self, name: str, sampling: Sampling | None) -> None:
        self._name = name
        self._sampling = checked_sampling(sampling)
        self._warned = set[str]()

    def parameters_for(self, headers: Mapping[str, str]) -> Parameters:
        """Return the parameters to set in the call that has these headers. Raises Refused."""
        if (of_run := headers.get(wire.SAMPLING)) is None:
            return self._sampling
        try:
            return self._sampling | checked_sampling(json.loads(of_run))
        except ValueError as error:
            raise Refused(wire.BAD_REQUEST, f"header {wire.SAMPLING} is invalid: {error}") from None

    def columns(self, request: LoopRequest) -> dict[str, str]:
        """Return the columns of a capture row that say how its tokens were sampled."""
        return {"sampling": json.dumps(request.sampling), "logprobs_mode": ""}

    def warn_of_unapplied(self, path: str, request: LoopRequest, wanted: Parameters) -> None:
        """Warn once for each API that lacks some of the `wanted` parameters."""
        if names := sorted(wanted.keys() - request.sampling.keys()):
            self._warn_once(
                request.format.name,
                f"The job cannot set {', '.join(names)} in calls to {path}, because it knows no "
                "such field in that API. Set them as defaults of the model server.",
            )

    def _warn_once(self, topic: str, message: str) -> None:
        if topic not in self._warned:
            self._warned.add(topic)
            log.warning("%s: %s", self._name, message)
