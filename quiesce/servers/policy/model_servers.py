"""The administrative routes of model servers: pausing, resuming and resetting their caches."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import httpx
from attrs import field, frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.client.connections import NEW_CONNECTION, ON_REFUSED, is_refusal
from quiesce.participants.gym.client.urls import base_url
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.weights import CACHE_NOT_RESET, CACHE_STALE, CANNOT_FREEZE
from quiesce.util.json_values import json_of, mapping, mappings
from quiesce.util.parsing import check_choice
from quiesce.util.secrets import redacted_url

ANSWER_TIMEOUT_S = 60.0  # a model server first finishes its step, and may clear its cache
LOOKUP_TIMEOUT_S = 5.0
BUSY_PAUSE_S = 0.5
# A router forwards each request to one worker, so a single answer says nothing about the others.
ROUTER_SAMPLES = 8
LIST_WORKERS = 'list the URLs of its workers, with policy_options={"model_servers": [...]}'
Known = Literal["vllm", "sglang"]
Health = Literal["responds", "refuses", "fails"]
_NOT_OFFERED = (401, 403, 404, 405, 501)  # A busy SGLang answers a reset with 400.


def _as_tuple(value: str | Sequence[str]) -> tuple[str, ...]:
    return (value,) if isinstance(value, str) else tuple(value)


@frozen
class PauseRoutes:
    """How to pause a model server without ending its generations, and how to resume it.

    Each route is a path with its query string, and must be safe to repeat.

    Attributes:
        pause: The POST route that pauses the server.
        resume: The POST route that resumes it. Its body is `{}`.
        pause_body: The JSON body for `pause`.
        headers: Headers to send to every route, such as an admin key.
        is_paused: A GET route that returns `{"is_paused": true}` or `false`, to verify a pause.
        reset_cache: POST routes that clear the caches after a weight update. Only the first must
            exist.
    """

    pause: str
    resume: str
    pause_body: Mapping[str, Any] = field(factory=dict)
    headers: Mapping[str, str] = field(factory=dict, repr=False)
    is_paused: str | None = field(default=None, kw_only=True)
    reset_cache: tuple[str, ...] = field(default=(), kw_only=True, converter=_as_tuple)

    def __attrs_post_init__(self) -> None:
        """Raise ValueError unless every route is an ASCII path."""
        for path in (self.pause, self.resume, self.is_paused or "/", *self.reset_cache):
            if not (isinstance(path, str) and path.startswith("/") and path.isascii()):
                raise ValueError(f"PauseRoutes takes paths such as '/pause', not {path!r:.80}")


# Without a mode, both servers abort their generations. See docs/reference/weights.md for sources.
KNOWN: Mapping[str, PauseRoutes] = {
    "vllm": PauseRoutes(
        "/pause?mode=keep",
        "/resume",
        is_paused="/is_paused",
        reset_cache=(
            "/reset_prefix_cache?reset_running_requests=true&reset_external=true",
            "/reset_encoder_cache",
        ),
    ),
    # Unlike "in_place", "retract" lets the update flush the cache, which it does by default.
    "sglang": PauseRoutes(
        "/pause_generation", "/continue_generation", {"mode": "retract"}, reset_cache="/flush_cache"
    ),
}


def routes_of(value: Known | PauseRoutes | None) -> PauseRoutes | None:
    """Resolve "vllm" or "sglang" to its routes, and return a `PauseRoutes` or None as it is."""
    if value is None or isinstance(value, PauseRoutes):
        return value
    check_choice("pause_routes", value, Known)
    return KNOWN[value]


class CallFailed(Exception):
    """A request to an administrative route failed. `status` is None if no HTTP status applies."""

    def __init__(self, message: str, status: int | None, *, is_refused: bool = False) -> None:
        super().__init__(message)
        self.status = status
        self.is_refused = is_refused

    @property
    def is_final(self) -> bool:
        """Whether a retry cannot help, because the server lacks the route or rejects the key."""
        passing = (httpx.codes.REQUEST_TIMEOUT, httpx.codes.TOO_MANY_REQUESTS)
        return self.status is not None and self.status < 500 and self.status not in passing


class ModelServer:
    """A client for the administrative routes of one model server.

    Args:
        may_be_router: Whether the URL is the policy server's upstream, rather than one that the
            user listed in `model_servers`.
    """

    def __init__(
        self,
        client: httpx.AsyncClient,
        url: httpx.URL,
        routes: PauseRoutes | None,
        *,
        may_be_router: bool,
    ) -> None:
        self._client, self._url, self._routes = client, url, routes
        self._may_be_router = may_be_router
        self._reports_pauses: bool | None = None  # None until it has been asked
        self._reset_paths = routes.reset_cache if routes else ()
        self._samples = ROUTER_SAMPLES if may_be_router else 1
        self.name = f"the model server {redacted_url(str(url))}"

    async def pause(self, *, verify: bool = True) -> None:
        """Pause the server. With `verify`, check its pause status if it reports one.

        Raises Refused(cannot_freeze).
        """
        assert self._routes is not None
        if await self._is_router():
            raise Refused(CANNOT_FREEZE, f"{self.name} is a router: {LIST_WORKERS}")
        try:
            await self._call("POST", self._routes.pause, self._routes.pause_body)
        except CallFailed as error:
            why = f"{self.name} did not pause ({error})"
            advice = "check pause_routes; vLLM has these routes only with VLLM_SERVER_DEV_MODE=1"
            raise Refused(CANNOT_FREEZE, f"{why}: {advice}") from error
        if verify and False in await self._pause_states(self._samples):
            why = f"{self.name} accepted the pause, but says that it is not paused"
            raise Refused(CANNOT_FREEZE, f"{why}. If it is a router, {LIST_WORKERS}")

    async def resume(self) -> None:
        """Resume the server, and verify that if it can tell. Raises CallFailed."""
        assert self._routes is not None
        # A router may send the resume to another worker than the pause, so try several in a row.
        for requests in (1, self._samples):
            for _ in range(requests):
                await self._call("POST", self._routes.resume)
            if True not in await self._pause_states(self._samples):
                return
        raise CallFailed("the model server is still paused after the request to resume", None)

    async def is_paused(self, *, is_vllm: bool = False) -> bool:
        """Return whether the server reports that it is paused, or False if it cannot tell.

        Without pause routes, it is asked only if the caller knows that it is vLLM.
        """
        if self._routes is not None:
            return True in await self._pause_states(1)
        if not is_vllm or self._reports_pauses is False:
            return False
        # A trainer can pause vLLM without telling quiesce.
        state = await self._look_up("/is_paused")
        self._reports_pauses = self._reports_pauses or "is_paused" in state
        return state.get("is_paused") is True

    async def responds(self) -> bool:
        return await self.health() == "responds"

    async def health(self) -> Health:
        """Check whether the server is up. One that rejects the request or its key is."""
        try:
            await self._call("GET", "/v1/models", timeout_s=LOOKUP_TIMEOUT_S)
        except CallFailed as error:
            if error.is_refused:
                return "refuses"
            if not (error.is_final or error.status in _NOT_OFFERED):
                return "fails"
        return "responds"

    async def models(self) -> list[dict[str, Any]]:
        """Return the models and adapters that it serves, or nothing if it does not list them."""
        return mappings((await self._look_up("/v1/models")).get("data"))

    async def reset_cache(self, until_s: float) -> None:
        """Clear the server's caches after a weight update, and retry while it is busy.

        Raises Refused(cache_stale) if it is known to have a cache, or else cache_not_reset.
        """
        if not self._reset_paths:
            owners = {str(model.get("owned_by")) for model in await self.models()}
            known = sorted(owners & KNOWN.keys())
            self._reset_paths = KNOWN[known[0]].reset_cache if known else ()
        if await self._is_router():
            raise self._not_reset("it is a router", LIST_WORKERS)
        if not self._reset_paths:
            advice = (
                'if it has no such cache, pass policy_options={"reset_cache": False} to the job. '
                'Otherwise name its route, with {"pause_routes": PauseRoutes(..., reset_cache=...)}'
            )
            raise self._not_reset("it does not identify itself as vLLM or SGLang", advice)
        while cause := await self._try_reset():
            if now_s() + BUSY_PAUSE_S >= until_s:
                advice = (
                    "stop other requests to it during an update, or raise lease_s to wait longer"
                )
                raise self._not_reset(f"it stayed busy; {cause}", advice)
            await asyncio.sleep(BUSY_PAUSE_S)

    async def _try_reset(self) -> str:
        """Return "" if the caches are empty now, or else a failure that may be temporary."""
        for index, path in enumerate(self._reset_paths):
            try:
                response = await self._call("POST", path)
            except CallFailed as error:
                if error.is_refused:  # Its cache has ended with its process.
                    return ""
                if index and error.status == httpx.codes.NOT_FOUND:
                    continue
                if error.status not in _NOT_OFFERED:
                    return str(error)
                advice = (
                    "start vLLM with VLLM_SERVER_DEV_MODE=1, or pass reset_cache=False if the "
                    "server has no such cache or your update resets it"
                )
                raise self._not_reset(str(error), advice) from error
            if response.get("success") is False:
                return "it reported a failure"
        return ""

    def _not_reset(self, cause: str, advice: str) -> Refused:
        """Return the error for a failed cache reset, with its cause and a remedy."""
        return Refused(
            CACHE_STALE if self._reset_paths else CACHE_NOT_RESET,
            f"{self.name} did not reset its prefix cache ({cause}): {advice}",
        )

    async def _is_router(self) -> bool:
        """Return whether it lists several workers, as the routers of vLLM and SGLang do."""
        listed = await self._look_up("/workers") if self._may_be_router else {}
        return len(mappings(listed.get("workers"))) > 1

    async def _pause_states(self, samples: int) -> set[bool]:
        """Ask up to `samples` times whether it is paused, and return the distinct answers."""
        states = set[bool]()
        path = self._routes.is_paused if self._routes else None
        for _ in range(samples):
            state = (await self._look_up(path)).get("is_paused") if path else None
            if not isinstance(state, bool):
                break
            states.add(state)
        return states

    async def _look_up(self, path: str) -> Mapping[str, Any]:
        """Return the JSON object of an optional GET route, or an empty one if the call fails."""
        try:
            return await self._call("GET", path, timeout_s=LOOKUP_TIMEOUT_S)
        except CallFailed:
            return {}

    async def _call(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] = {},
        timeout_s: float = ANSWER_TIMEOUT_S,
    ) -> Mapping[str, Any]:
        """Send an administrative request, and return its JSON object. Raises CallFailed."""
        url, what = url_at_root(self._url, path), f"{method} {path}"
        try:
            async with asyncio.timeout(timeout_s):
                response = await self._client.request(
                    method,
                    url,
                    json=dict(body) if method == "POST" else None,
                    headers=self._routes.headers if self._routes else None,
                    extensions={NEW_CONNECTION: True, ON_REFUSED: _fail_at_once},
                )
        except Exception as error:  # the transport may be user code
            failure = f"{what.partition('?')[0]}: {type(error).__name__}"
            raise CallFailed(failure, None, is_refused=is_refusal(error)) from error
        if not response.is_success:
            status = response.status_code
            raise CallFailed(f"{what.partition('?')[0]}: HTTP {status}", status)
        return mapping(json_of(response.content))


def _fail_at_once() -> None:
    """Report a refused connection, because a retry that succeeds would hide a restart."""
    raise httpx.ConnectError("The server refused the connection.")


def url_at_root(base: httpx.URL, path: str) -> httpx.URL:
    """Return the URL of a route, ignoring the /v1 that OpenAI base URLs usually end with."""
    return base.copy_with(raw_path=base.raw_path.rstrip(b"/").removesuffix(b"/v1") + path.encode())


def model_servers_at(
    urls: Sequence[str], upstream: httpx.AsyncClient, routes: PauseRoutes | None
) -> list[ModelServer]:
    """Return a client for pausing each model server in `urls`. Raises ValueError if invalid.

    Without `urls`, the only server is the one at the base URL of the HTTP client `upstream`.
    """
    listed = [base_url(url, "model_servers") for url in _as_tuple(urls)]
    return [
        ModelServer(upstream, url, routes, may_be_router=not listed)
        for url in listed or [upstream.base_url]
    ]


async def wait_before_timeout(
    message: wire.Control, task: asyncio.Future[Any], late: Refused
) -> None:
    """Wait for `task`, and raise the error `late` once 90% of `message.timeout_s` has passed.

    The remaining time lets the error reach the message's sender before that times out.
    """
    await asyncio.wait([task], timeout=0.9 * message.timeout_s)
    if not task.done():
        raise late
    task.result()
