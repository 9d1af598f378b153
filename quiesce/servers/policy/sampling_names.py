"""What one model server calls each sampling parameter, and which ones it lacks."""

from __future__ import annotations

import asyncio
import math
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from typing import Any

import httpx
from attrs import evolve

from quiesce.fsm.running.timing import now_s
from quiesce.models.apis import chat, completions, responses
from quiesce.models.apis.api import ModelApi
from quiesce.models.apis.prompts import similar_request
from quiesce.models.sampling import NEUTRAL, Parameters, Renamed
from quiesce.participants.gym.protocol import wire
from quiesce.servers.policy.logprobs_probe import LIST_TIMEOUT_S, listed_models
from quiesce.servers.policy.loop_request import LoopRequest
from quiesce.servers.policy.response_parser import ModelReply
from quiesce.servers.policy.upstream import CONFIRMATIONS, Probe, content_of, is_refused_again
from quiesce.util.logs import logger

log = logger("quiesce.gym.policy")

OpenRoute = Callable[[str, bytes | None], Awaitable[httpx.Response]]
LIST_EVERY_S = 1.0  # until a call has succeeded
_EXTENSIONS = ("top_k", "min_p", "repetition_penalty")  # OpenAI's APIs have none of these.
_CHAT, _COMPLETIONS, _RESPONSES = (module.API.name for module in (chat, completions, responses))
# These servers ignore unknown fields, so no reply shows that a parameter had no effect.
_RENAMED: Mapping[str, Mapping[str, Renamed]] = {
    "llama.cpp": {
        api: {"repetition_penalty": "repeat_penalty"} for api in (_CHAT, _COMPLETIONS, _RESPONSES)
    },
    "Ollama": {
        _CHAT: dict.fromkeys(_EXTENSIONS),
        _COMPLETIONS: dict.fromkeys(_EXTENSIONS),
        _RESPONSES: dict.fromkeys((*_EXTENSIONS, "presence_penalty", "frequency_penalty")),
    },
    "TGI": {
        # It would turn presence_penalty into a repetition penalty that is higher by 2.
        _CHAT: dict.fromkeys((*_EXTENSIONS, "presence_penalty")),
        _COMPLETIONS: dict.fromkeys(("top_k", "min_p", "presence_penalty")),
    },
}
_OWNERS = {"llamacpp": "llama.cpp", "library": "Ollama"}


def _kind_of(models: Sequence[Mapping[str, Any]]) -> str:
    for model in models:
        owner = str(model.get("owned_by"))
        if owner in _OWNERS:
            return _OWNERS[owner]
        if "/" in owner and owner == model.get("id"):
            return "TGI"
    return ""


def _depends_on_kind(request: LoopRequest) -> bool:
    fields = request.options or {}
    for apis in _RENAMED.values():
        renamed = apis.get(request.format.name, {})
        if not fields.keys().isdisjoint([*renamed, *renamed.values()]):
            return True
    return False


class SamplingNames:
    """Learns a server's names from its list of models, and from the "off" values it refuses."""

    def __init__(self) -> None:
        self._kind: str | None = None
        self._listing = asyncio.Lock()
        self._list_at_s = -math.inf
        # The parameters whose "off" value it has accepted or refused, by API and model.
        self._accepted = defaultdict[tuple[str, str], set[str]](set)
        self._refused = defaultdict[tuple[str, str], set[str]](set)
        self._answered = set[Hashable]()  # the combinations of sampling and other fields

    def renamed(self, wanted: Parameters, api: ModelApi, model: str) -> Renamed:
        """Return how a request that is to have `wanted` must differ from the API's usual names."""
        refused = _turned_off(wanted).intersection(self._refused.get((api.name, model), ()))
        return {**_RENAMED.get(self._kind or "", {}).get(api.name, {}), **dict.fromkeys(refused)}

    async def generate[T](
        self,
        request: LoopRequest,
        wanted: Parameters,
        *,
        open_route: OpenRoute,
        probe: Probe,
        respell: Callable[[Parameters, Renamed], Awaitable[LoopRequest]],
        generate: Callable[[LoopRequest], Awaitable[T]],
    ) -> tuple[LoopRequest, T | ModelReply]:
        """Make a call in this server's names. Return the request as it applied, and the reply.

        An error may quote the sample, so only probes can show that it refuses a parameter.
        """
        if not request.is_trained:
            return request, await generate(request)
        needs_kind = self._kind is None and _depends_on_kind(request)
        if needs_kind:
            await self._identify(open_route, is_up=False)
        key = request.format.name, request.model
        refused = set[str]()
        while True:
            renamed = {
                **self.renamed(wanted, request.format, request.model),
                **dict.fromkeys(refused),
            }
            if renamed != request.renamed:
                request = await respell(wanted, renamed)
            reply = await generate(request)
            applied = {name: wanted[name] for name in wanted if name in request.sampling}
            off = set() if request.format.sampling_field else _turned_off(applied)
            combination = key, frozenset(applied.items()), frozenset(request.options or ())
            if not isinstance(reply, ModelReply) or reply.succeeded:
                break
            is_suspect = reply.reply.status in (400, 422) and combination not in self._answered
            named = off.intersection(re.findall(r"\w+", reply.error or ""))
            more = named.difference(self._accepted.get(key, ()))
            if is_suspect and more and await is_refused_again(probe, request.body, reply):
                refused |= more
                continue
            if refused and not await is_refused_again(probe, request.body, reply):
                self._record(key, off, refused)  # The agent server's probes must lack them too.
            elif is_suspect and applied:
                return request, await _with_blame(probe, request, await respell({}, renamed), reply)
            return request, reply
        if applied:
            self._answered.add(combination)
        if off or refused:
            self._record(key, off, refused)
        if needs_kind:  # A server that was still starting has got the usual names.
            await self._identify(open_route, is_up=True)
            ignored = self.renamed({}, request.format, request.model).keys() - renamed.keys()
            used = {name: value for name, value in request.sampling.items() if name not in ignored}
            request = evolve(request, sampling=used)
        return request, reply

    def _record(self, key: tuple[str, str], accepted: set[str], refused: set[str]) -> None:
        self._accepted[key] |= accepted
        self._refused[key] = (self._refused[key] | refused) - self._accepted[key]

    async def _identify(self, open_route: OpenRoute, *, is_up: bool) -> None:
        """Ask for the list of models. A failure is final only if the server `is_up`."""

        async def send(path: str, body: bytes | None = None) -> httpx.Response:
            response = await open_route(path, body)
            await content_of(response)
            return response

        async with self._listing:
            if self._kind is not None or (now_s() < self._list_at_s and not is_up):
                return
            models: Sequence[Mapping[str, Any]] = ()
            try:
                async with asyncio.timeout(LIST_TIMEOUT_S):
                    models = await listed_models(send)
            except Exception:  # The transport may be user code.
                log.debug("Could not list a model server's models.", exc_info=True)
            self._list_at_s = now_s() + LIST_EVERY_S
            if models or is_up:
                self._kind = _kind_of(models)


def _turned_off(wanted: Parameters) -> set[str]:
    return {name for name, value in wanted.items() if value == NEUTRAL[name]}


async def _with_blame(
    probe: Probe, sent: LoopRequest, plain: LoopRequest, refusal: ModelReply
) -> ModelReply:
    """Mark a refusal if probes get it each time with our sampling, and succeed without it."""
    with_ours, without = (similar_request(request.body, "") for request in (sent, plain))
    if with_ours is None or without is None or sent.sampling == plain.sampling:
        return refusal
    for body, expected in [(with_ours, refusal.reply.status), (without, 200)] * CONFIRMATIONS:
        if await probe(body) != expected:
            return refusal
    headers = (*refusal.reply.headers, (wire.SAMPLING_REFUSED, "yes"))
    return evolve(refusal, reply=evolve(refusal.reply, headers=headers))
