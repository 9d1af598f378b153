"""Decides with which parameters a call is sampled, and records them in its row."""

from __future__ import annotations

import asyncio
import json
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

from attrs import define, field

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.running.timing import now_s
from quiesce.models.sampling import NEUTRAL, Parameters, Sampling, checked_sampling
from quiesce.participants.gym.protocol import wire
from quiesce.servers.policy.logprobs_probe import (
    IGNORED,
    LIST_TIMEOUT_S,
    ServerSampling,
    listed_models,
    probe,
)
from quiesce.servers.policy.loop_request import LoopRequest
from quiesce.servers.policy.sampling_names import SamplingNames
from quiesce.servers.policy.tokens.interface import Send
from quiesce.servers.policy.upstream import Upstream
from quiesce.util.json_values import finite
from quiesce.util.logs import logger

log = logger("quiesce.gym.policy")

PROBE_TIMEOUT_S = 120.0  # Its requests wait in the same queue in which the calls would wait.
PROBE_EVERY_S = 60.0  # while the probe finds nothing
PROBE_UNREACHABLE_EVERY_S = 1.0
_USUAL_DEFAULTS = ("temperature", "top_p", "top_k")  # what models set in generation_config.json
_VLLM_FLAG = "Start vLLM with --logprobs-mode processed_logprobs"


@define
class _Probing:
    """What is known of one model server, and when to probe it if that is nothing."""

    found: ServerSampling | None = None
    due_s: float = -math.inf
    first_try: asyncio.Lock = field(factory=asyncio.Lock)


class Sampler:
    """The sampling of one policy server. The arguments are those of `PolicyServer`."""

    def __init__(self, name: str, sampling: Sampling | None, *, check_logprobs: bool) -> None:
        self._name = name
        self._sampling = checked_sampling(sampling)
        self._checks_logprobs = check_logprobs
        self._servers = defaultdict[Upstream, _Probing](_Probing)
        self.names = defaultdict[Upstream, SamplingNames](SamplingNames)
        self._warned = set[tuple[str, ...]]()

    def parameters_for(self, headers: Mapping[str, str]) -> Parameters:
        """Return the parameters to set in the call that has these headers. Raises Refused."""
        if (of_run := headers.get(wire.SAMPLING)) is None:
            return self._sampling
        try:
            return self._sampling | checked_sampling(json.loads(of_run))
        except ValueError as error:
            raise Refused(wire.BAD_REQUEST, f"header {wire.SAMPLING} is invalid: {error}") from None

    @asynccontextmanager
    async def probing(self, upstream: Upstream, send: Send) -> AsyncIterator[None]:
        """Find out how a model server samples, unless that is known. A failure is not raised.

        The block waits only for the first try. A later one runs beside it, and ends with it.
        Use it within a rollout's call. Then `send` has the agent's key, and a weight update waits
        for the probe or aborts it.
        """
        server = self._servers[upstream]
        retry = None
        if self._checks_logprobs and server.found is None:
            async with server.first_try:
                if server.due_s == -math.inf:
                    await self._probe(upstream.name, server, send)
                elif server.found is None and now_s() >= server.due_s:
                    server.due_s = now_s() + PROBE_EVERY_S
                    retry = asyncio.create_task(self._probe(upstream.name, server, send))
        try:
            yield
        finally:
            if retry is not None:
                retry.cancel()

    async def _probe(self, name: str, server: _Probing, send: Send) -> None:
        pause_s = PROBE_EVERY_S
        model: Mapping[str, Any] = {}
        try:
            async with asyncio.timeout(LIST_TIMEOUT_S):
                model = next(iter(await listed_models(send)), {})
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                server.found = await probe(send, model) if model else None
        except Refused:
            pause_s = PROBE_UNREACHABLE_EVERY_S
        except Exception:  # The transport may be user code.
            log.debug("Could not find out which logprobs a model server reports.", exc_info=True)
        server.due_s = now_s() + pause_s
        if model and server.found is None:  # The probe fails only on vLLM and SGLang.
            self._warn_once(
                ("unprobed", name),
                f"Could not find out which logprobs {name} reports, because POST /v1/completions "
                "failed or took too long. Until a later try succeeds, rows have no logprobs_mode, "
                "and logprobs that ignore the sampling cause no warning.",
            )

    def forget(self, upstream: Upstream) -> None:
        """Probe a lost model server again, because it may restart with other flags."""
        self.names.pop(upstream, None)
        server = self._servers[upstream]
        if server.found is not None:
            self._servers[upstream] = _Probing()

    def known_of(self, upstream: Upstream) -> ServerSampling:
        return self._servers[upstream].found or ServerSampling()

    def columns(
        self, request: LoopRequest, wanted: Parameters, server: ServerSampling
    ) -> dict[str, str]:
        """Return the columns that say how a call was sampled, and warn if that is not as it seems.

        `wanted` has the parameters that were to be set in the request.
        """
        defaults = server.defaults
        if server.mode and request.format.sampling_field:
            defaults = NEUTRAL  # The generate routes ignore the model's generation_config.json.
        parameters = {**(defaults or {}), **request.sampling}
        if server.responses_lack_min_p and request.format.name == "responses":
            parameters.pop("min_p", None)
        if names := [name for name in wanted if parameters.get(name) != wanted[name]]:
            self._warn_once(
                ("unapplied", request.format.name, *names),
                f"Cannot set {', '.join(names)} in the API that the agent calls on this model "
                "server, so the agent's or the server's own setting applies. Change it there.",
            )
        self._check_logprobs(parameters, server)
        # Only the server knows what it makes of any other value, such as a string.
        numbers = {name: value for name, value in parameters.items() if finite(value) is not None}
        return {"sampling": json.dumps(numbers), "logprobs_mode": server.mode}

    def _check_logprobs(self, parameters: Parameters, server: ServerSampling) -> None:
        """Warn if the logprobs are not of the distribution that these parameters sample from."""
        if server.mode == "logits":
            self._warn_once(
                ("logits",), f"The model server reports logits instead of logprobs. {_VLLM_FLAG}."
            )
        if parameters.get("temperature") == 0:  # Greedy calls are for evaluation.
            return
        ignored = IGNORED.get(server.mode, ())
        used = [name for name in ignored if parameters.get(name, NEUTRAL[name]) != NEUTRAL[name]]
        unknown = [name for name in _USUAL_DEFAULTS if name in ignored and name not in parameters]
        if not (names := used or unknown):
            return
        if used:
            values = {name: parameters[name] for name in used}
            cause = f"Tokens are sampled with {values}"
        else:
            cause = f"The model's generation_config.json may set {', '.join(unknown)}"
        neutral = {name: NEUTRAL[name] for name in names}
        self._warn_once(
            ("logprobs", *names),
            f"{cause}, which the model server's logprobs do not reflect. The logprobs in the rows "
            "are then not those that the tokens were sampled with. "
            + (f"{_VLLM_FLAG}, or give" if server.mode == "raw" else "Give")
            + f" the job sampling={neutral}.",
        )

    def _warn_once(self, topic: tuple[str, ...], message: str) -> None:
        if topic not in self._warned:
            self._warned.add(topic)
            log.warning("%s: %s", self._name, message)
