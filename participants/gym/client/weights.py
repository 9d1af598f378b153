"""The NemoGym actor's methods for a pause in which the weights are updated."""

from __future__ import annotations

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.client.client import GymClient, past_failures, to_their_ends
from quiesce.participants.gym.client.presence import Presence
from quiesce.participants.gym.protocol import weights, wire


class WeightUpdates:
    """The methods of `NemoGymActor` for weight updates.

    Each tries every server before it reports those that did not confirm.
    """

    _client: GymClient
    _presence: Presence

    async def announce_weights(self, state: weights.WeightsState) -> None:
        """Send this state with every later request to a server (U9)."""
        self._client.context[weights.HEADER] = state.encoded()

    async def before_update(self, message: weights.BeforeUpdate) -> None:
        """Tell the policy servers that the trainer's block is about to run."""
        for refusal in await self._tell_optional("policy", weights.BEFORE_UPDATE, message):
            raise refusal

    async def after_update(self, message: wire.Control) -> list[str]:
        """Have the prefix caches reset, and return a description of each one that was not (U11)."""
        refusals = await self._tell_optional("policy", weights.AFTER_UPDATE, message)
        return [refusal.detail for refusal in refusals]

    async def stop_clocks(self, message: wire.Control) -> None:
        """Stop the clocks of loops that wait for a frozen model, so they do not time out (U7)."""
        for refusal in await self._tell_optional("agent", weights.STOP_CLOCKS, message):
            raise refusal

    async def freeze_models(self, message: wire.Control) -> dict[str, wire.Report]:
        """Pause the model servers in place, for as long as their policy servers are held (U6)."""
        return await self._tell_policies(weights.FREEZE, message)

    async def set_policy_version(self, message: weights.NewWeights) -> dict[str, wire.Report]:
        """Have the policy servers label new model calls with this version (U8)."""
        return await self._tell_policies(weights.POLICY_VERSION, message)

    async def _tell_policies(self, route: str, message: wire.Control) -> dict[str, wire.Report]:
        tell, policies = self._client.tell, self._presence.of("policy", message.fence)
        return await to_their_ends(
            {policy.name: tell(policy, route, message, message.timeout_s) for policy in policies}
        )

    async def _tell_optional(
        self, kind: wire.Kind, route: str, message: wire.Control
    ) -> list[Refused]:
        """Call an optional route, and return the refusals of the servers that have it."""
        tell, servers = self._client.tell, self._presence.of(kind, message.fence)
        refusals = await past_failures(
            {server.name: tell(server, route, message, message.timeout_s) for server in servers}
        )
        return [refusal for refusal in refusals.values() if refusal.code != wire.NO_ROUTE]
