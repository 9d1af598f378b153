"""What a NemoGym actor says to its servers in a pause for new weights, and in no save."""

from __future__ import annotations

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.client.client import GymClient, past_failures, to_their_ends
from quiesce.participants.gym.client.presence import Presence
from quiesce.participants.gym.protocol import weights, wire


class WeightUpdates:
    """Methods of `NemoGymActor`. Each tries every server, and raises `Refused` for all that did not
    confirm."""

    _client: GymClient
    _presence: Presence

    async def announce_weights(self, state: weights.WeightsState) -> None:
        """Send this state with every later request to a server (U9)."""
        self._client.context[weights.HEADER] = state.encoded()

    async def before_update(self, message: weights.BeforeUpdate) -> None:
        for refusal in await self._tell_optional("policy", weights.BEFORE_UPDATE, message):
            raise refusal

    async def after_update(self, message: wire.Control) -> list[str]:
        """Have the prefix caches reset, and return a description of each one that was not (U11)."""
        refusals = await self._tell_optional("policy", weights.AFTER_UPDATE, message)
        return [refusal.detail for refusal in refusals]

    async def stop_clocks(self, message: wire.Control) -> None:
        """Loops that wait for the model must not time out while it stands (U7)."""
        for refusal in await self._tell_optional("agent", weights.STOP_CLOCKS, message):
            raise refusal

    async def freeze_models(self, message: wire.Control) -> dict[str, wire.Report]:
        """Pause the model servers in place, for as long as their policy servers are held (U6)."""
        return await self._tell_policies(weights.FREEZE, message)

    async def set_policy_version(self, message: weights.NewWeights) -> dict[str, wire.Report]:
        return await self._tell_policies(weights.POLICY_VERSION, message)

    async def _tell_policies(self, route: str, message: wire.Control) -> dict[str, wire.Report]:
        tell, policies = self._client.tell, self._presence.of("policy", message.fence)
        return await to_their_ends(
            {policy.name: tell(policy, route, message, message.timeout_s) for policy in policies}
        )

    async def _tell_optional(
        self, kind: wire.Kind, route: str, message: wire.Control
    ) -> list[Refused]:
        """Return the refusals, except those of servers that do not have the route."""
        tell, servers = self._client.tell, self._presence.of(kind, message.fence)
        refusals = await past_failures(
            {server.name: tell(server, route, message, message.timeout_s) for server in servers}
        )
        return [refusal for refusal in refusals.values() if refusal.code != wire.NO_ROUTE]
