"""Lets the workers of a job take turns with calls that may bring a server down."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response

from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import wire

LEASE_S = 120.0  # Its holder may die.


class TrialLease:
    def __init__(self) -> None:
        self._holder = ""
        self._ends_s = 0.0

    async def serve(self, request: Request) -> Response:
        """Grant the lease to the request's rollout, or answer 409. DELETE gives it back."""
        rollout_id = request.headers.get(wire.ROLLOUT, "")
        if self._holder not in ("", rollout_id) and now_s() < self._ends_s:
            return Response(status_code=409)
        self._holder = "" if request.method == "DELETE" else rollout_id
        self._ends_s = now_s() + LEASE_S
        return Response(status_code=204)
