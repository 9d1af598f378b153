"""Finds out whether a server works, by requests that no sample has shaped (W82)."""

from __future__ import annotations

import asyncio
import json
import math
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from attrs import define, field

from quiesce.fsm.running.timing import now_s
from quiesce.participants.replay.other_hosts import INSTRUCTIONS
from quiesce.participants.rollouts.json_values import json_of, mapping

MAX_TRIAL_WAIT_S = 120.0  # The calls in flight may be long, or wait for those that are kept out.
TRIAL_POLL_S = 0.25
# With these, a provider extends a stored conversation or calls tools itself.
HAS_EFFECTS = re.compile(rb'"(conversation|container|mcp_servers|server_label)":')

_GREETING = "Say OK."
_PROMPTS = {
    "messages": [{"role": "user", "content": _GREETING}],
    "contents": [{"role": "user", "parts": [{"text": _GREETING}]}],
    **dict.fromkeys(("prompt", "input", "text"), _GREETING),
}
_LIMITS = dict.fromkeys(("max_tokens", "max_completion_tokens", "max_output_tokens"), 16)


def short_request(body: bytes, *, keeps_settings: bool = False) -> bytes | None:
    """Return a greeting for the same model in the same format, if that format is known."""
    request = mapping(json_of(body))
    prompt = next((name for name in _PROMPTS if name in request), None)
    if prompt is None:
        return None
    if keeps_settings and not HAS_EFFECTS.search(body):
        fields = {name: value for name, value in request.items() if name not in INSTRUCTIONS}
    else:
        fields = {name: request[name] for name in ("model", "anthropic_version") if name in request}
        fields |= {name: limit for name, limit in _LIMITS.items() if name in request}
        if prompt == "messages" and _LIMITS.keys().isdisjoint(fields):
            fields["max_completion_tokens"] = 16  # A policy may ramble on any prompt.
    return json.dumps(fields | {prompt: _PROMPTS[prompt]}).encode()


@define
class ServiceHealth:
    """What is known about a tool, or about one model on one route of a server.

    Attributes:
        good_body: The last request of an agent that succeeded.
        worked_at_s: When the latest successful request was sent.
        failed_at_s: When the latest failed probe was sent, and `failed_status` is what it got.
        is_failing: Whether no later request has succeeded.
        recoveries: How many calls have succeeded after waiting.
        on_trial: The call that is sent alone, because it may be what brings the server down.
    """

    good_body: bytes | None = field(default=None, repr=False)
    worked_at_s: float = -math.inf
    failed_at_s: float = -math.inf
    failed_status: int = 0
    is_failing: bool = False
    recoveries: int = 0
    on_trial: object = None
    _begun: int = 0
    _ended: int = 0
    _probing: asyncio.Lock = field(factory=asyncio.Lock)

    def record_success(self, sent_s: float) -> None:
        self.worked_at_s = max(self.worked_at_s, sent_s)
        self.is_failing &= sent_s < self.failed_at_s

    async def status(self, probe: Callable[[], Awaitable[int]]) -> int:
        """Return the status of a request that is sent from now on, which is 200 for any success."""
        since_s = now_s()
        async with self._probing:  # Calls that fail together share a probe.
            if max(self.worked_at_s, self.failed_at_s) <= since_s:
                sent_s = now_s()
                if (status := await probe()) < 400:
                    self.record_success(sent_s)
                    return 200
                if self.worked_at_s <= since_s:
                    self.is_failing = True
                    self.failed_at_s = sent_s
                    self.failed_status = status
            return 200 if self.worked_at_s > since_s else self.failed_status

    async def wait_for_turn(self, call: object, *, is_suspect: bool) -> None:
        """Wait for the end of any trial. A suspect then begins its own, until `end_trial`."""
        give_up_s = now_s() + MAX_TRIAL_WAIT_S
        while now_s() < give_up_s:
            if is_suspect and self.on_trial is None:
                self.on_trial = call
            if self.on_trial is None or (self.on_trial is call and self._begun == self._ended):
                return
            await asyncio.sleep(TRIAL_POLL_S)

    def end_trial(self, call: object) -> None:
        if self.on_trial is call:
            self.on_trial = None

    @contextmanager
    def sending(self) -> Iterator[Callable[[], bool]]:
        """Count a call as in flight. Yield a function that says whether it was the only one."""
        ended = self._ended
        self._begun += 1
        try:
            yield lambda: self._begun == ended + 1
        finally:
            self._ended += 1
