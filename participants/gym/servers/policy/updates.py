"""Keeps a policy server's version labels correct across weight updates (U8 to U11)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.client.client import to_their_ends
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.weights import (
    CACHE_NOT_RESET,
    UNKNOWN_VERSION,
    WeightsState,
)
from quiesce.participants.gym.servers.hold.gate import Gate
from quiesce.participants.gym.servers.policy.model_servers import ModelServer, within

log = logger("quiesce.gym.policy")

PLACEHOLDER = "{version}"


class Updates:
    """Tracks which version of the weights one policy server's model servers have.

    Attributes:
        version: The version that the model servers have, or UNKNOWN_VERSION.
    """

    def __init__(
        self,
        gate: Gate,
        servers: Sequence[ModelServer],
        version: int,
        versioned_fields: Mapping[str, str],
        *,
        reset_cache: bool,
    ) -> None:
        for name, template in versioned_fields.items():
            if not (isinstance(template, str) and PLACEHOLDER in template):
                raise ValueError(
                    f"versioned_fields[{name!r}] is {template!r:.80}. It must be a text with "
                    f"{PLACEHOLDER} in it, such as 'policy-{PLACEHOLDER}'"
                )
        self._gate, self._servers, self._reset_cache = gate, servers, reset_cache
        self._fields = dict(versioned_fields)
        self.version = self._initial_version = version
        self._models_before = frozenset[str]()
        self._superseded = frozenset[str]()  # models from before the last update that added one

    def follow(self, before: WeightsState | None, now: WeightsState) -> None:
        """Adopt the trainer's version, but only when it changes, as users may set `version` too."""
        if now.version is None:
            if before is not None and before.version is not None:  # another job has taken over
                self.version = self._initial_version
        elif before is None:
            # After a restore, the user may start the server with the checkpoint's version.
            told = now.version == UNKNOWN_VERSION and now.checkpoint_version == self.version != 0
            self.version = self.version if told else now.version
        elif (before.version, before.fence.incarnation) != (now.version, now.fence.incarnation):
            self.version = now.version

    def current(self) -> int:
        """Return the version that generates now, which is unknown if a pause lost its hold here."""
        state = self._gate.weights
        unheld = state is not None and state.paused and not self._gate.closed
        return UNKNOWN_VERSION if unheld else self.version

    # -- requests ------------------------------------------------------------------------------

    def versioned_fields(self) -> dict[str, str]:
        """Return the fields to set in a request, filled in with the current version (U10)."""
        if not self._fields:
            return {}
        if self.version == UNKNOWN_VERSION:
            why = "versioned_fields needs the version of the weights, which is unknown"
            raise Refused(wire.UNREACHABLE, f"{why}: call set_policy_version() after a restore")
        version = str(self.version)
        return {name: text.replace(PLACEHOLDER, version) for name, text in self._fields.items()}

    def is_superseded(self, model: str) -> bool:
        """Return whether a request that names this model may have missed the last update."""
        return model in self._superseded

    # -- the trainer's pause -------------------------------------------------------------------

    async def before_update(self) -> None:
        """Remember which models are served, to detect any that the weight update adds."""
        self._models_before = await self._model_names()

    async def after_update(self, message: wire.Control) -> wire.Report:
        """Check for added models, and reset the caches. Raises Refused(cache_not_reset)."""
        late = Refused(CACHE_NOT_RESET, "a model server has not reset its prefix cache in time")
        work = asyncio.create_task(self._after_update())
        try:
            await within(message, work, late)
        finally:
            work.cancel()
        return self._gate.status()

    async def _after_update(self) -> None:
        """Mark earlier models as outdated if one was added, and reset caches if configured."""
        if self._models_before and (added := await self._model_names() - self._models_before):
            if not self._superseded:
                log.warning(
                    "The weight update added the model %s. Calls that name an earlier model are "
                    "labelled with version -1. To send every call to the newest one, pass "
                    "versioned_fields={'model': 'NAME-{version}'} to PolicyServer.", min(added),
                )  # fmt: skip
            self._superseded = self._models_before
        if self._reset_cache:
            await to_their_ends({str(n): s.reset_cache() for n, s in enumerate(self._servers)})

    async def _model_names(self) -> frozenset[str]:
        """Return the first server's model ids, or none if requests get a versioned model."""
        if "model" in self._fields:
            return frozenset()
        return frozenset(str(model.get("id")) for model in await self._servers[0].models())
