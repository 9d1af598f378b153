"""Routes the calls of agent loops to the policy and resource servers."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextvars import Context

import httpx

from quiesce.participants.gym.client.connections import ConnectionPool
from quiesce.participants.gym.client.urls import base_url
from quiesce.participants.gym.protocol import placement, recovery, wire
from quiesce.servers.http.asgi import App, join_url
from quiesce.servers.runs.options import SessionHooks
from quiesce.servers.runs.retries import Retries
from quiesce.servers.runs.sent_calls import SentCallLog
from quiesce.util.cancellation import CallCanceller

NOTIFY_DELAY_S, NOTIFY_TIMEOUT_S = 0.1, 30.0


class ServiceRouter:
    """Routes agent loops' calls to the right replica of each service.

    A loop calls a service. The call goes to the rollout's home replica (`placement.home`), unless
    that one is lost. `RunSettings` describes the keyword arguments.

    Args:
        servers: The URL of each server, by name.
        inner: One transport for all servers, or one for each name, in place of the network.
        policy: The name of the service in front of the model.
        itself: The name and the app of the server that the loops belong to. It is called in
            process, as part of the run, so such calls are not journaled.

    Attributes:
        reached: The services that have been reached at least once.
        groups: The name of each rollout's group.
        retries: Judges failed calls, and repeats them in a job.
        sent_calls: Where a job notes each model call that is sent.

    Raises:
        ValueError: `policy` is not one of the services.
    """

    def __init__(
        self,
        servers: Mapping[str, str],
        inner: httpx.AsyncBaseTransport | Mapping[str, httpx.AsyncBaseTransport] | None,
        policy: str,
        itself: tuple[str, App] | None = None,
        *,
        unsaved: frozenset[str] = frozenset(),
        attached: Mapping[str, SessionHooks] = {},
        irreversible: frozenset[str] = frozenset(),
        parallel: Mapping[str, bool] = {},
        by_group: frozenset[str] = frozenset(),
        max_blocked_s: Mapping[str, float] = {},
        retries: Retries | None = None,
        locate: Callable[[str], object] | None = None,
    ) -> None:
        if not isinstance(inner, Mapping):
            inner = dict.fromkeys(servers, inner or ConnectionPool())
        self.urls = {name: base_url(url, f"servers[{name!r}]") for name, url in servers.items()}
        self.transports, self.policy = dict(inner), policy
        # Loops call few routes, and building a URL takes a tenth of a call.
        self._url = functools.lru_cache(256)(
            lambda server, route: join_url(self.urls[server], route)
        )
        self.services = placement.services(self.urls)
        if policy not in self.services:
            known = ", ".join(self.services)
            raise ValueError(f"policy {policy!r} is not one of the servers: {known}")
        self.reached, self.canceller = set[str](), CallCanceller()
        self.max_blocked_s = max_blocked_s
        self.unsaved = unsaved
        self.attached = attached
        self.irreversible = irreversible
        self.parallel = parallel
        self._by_group = by_group
        self.groups: dict[str, str] = {}
        self.sent_calls: SentCallLog | None = None
        self.retries = retries or Retries(repeats=False)
        self.locate = locate or (lambda _: None)
        self.failing = set[str]()  # servers that have not responded since a call or probe failed
        self.responses = Counter[str]()  # by server
        self._lost = frozenset[str]()
        self._displaced: dict[str, dict[str, str]] = {}  # the replacement, by rollout and service
        self._notifying = set[asyncio.Task[None]]()
        self._is_closed = False
        self.itself: str | None = None
        if itself is not None:
            self.itself, app = itself
            self.transports[self.itself] = httpx.ASGITransport(app, raise_app_exceptions=False)

    def find(self, url: httpx.URL) -> tuple[str, bytes] | None:
        """Return the service and route of a URL, whose host is a service name or a real address."""
        if url.host in self.services:
            return url.host, url.raw_path
        return self._at_address(url)

    def is_model(self, url: httpx.URL) -> bool:
        found = self.find(url)
        return found is not None and found[0] == self.policy

    def has_server_at(self, origin: httpx.URL) -> bool:
        """Return whether a server has this scheme, host and port, below whichever path."""
        return _authority(origin) in map(_authority, self.urls.values())

    def _at_address(self, url: httpx.URL) -> tuple[str, bytes] | None:
        """Return the service and route of a URL below a server's real address, or None."""
        for name, base in self.urls.items():
            below = base.raw_path.rstrip(b"/")
            if _authority(url) == _authority(base) and url.raw_path.startswith(below + b"/"):
                return placement.service_of(name), url.raw_path[len(below) :]
        return None

    def server_for(self, service: str, rollout_id: str) -> str:
        """Return the replica of this service that handles the rollout.

        A rollout that had to move stays on its new replica, even after its original one is back.
        """
        replicas = self.services[service]
        if len(replicas) == 1:
            return replicas[0]
        if service in self._by_group:
            group = self.groups.get(rollout_id, rollout_id)
            return placement.home(group, {*replicas} - self._lost or replicas)
        server = self._displaced.get(rollout_id, {}).get(service)
        server = server or placement.home(rollout_id, replicas)
        if server in self._lost and (others := {*replicas} - self._lost):
            server = placement.home(rollout_id, others)
            self._displaced.setdefault(rollout_id, {})[service] = server
        return server

    def send_to(self, server: str, request: httpx.Request) -> None:
        """Address a request to this replica, if it is addressed to another one."""
        replicated = len(self.services[placement.service_of(server)]) > 1
        if replicated and self._displaced and (found := self._at_address(request.url)) is not None:
            request.url = join_url(self.urls[server], found[1])
            request.headers["host"] = request.url.netloc.decode("ascii")

    def notify(
        self, server: str, request: httpx.Request, *, unless: Callable[[], bool] = lambda: False
    ) -> None:
        """Send a request once in the background, `unless` it is obsolete. Ignore its outcome."""

        async def send() -> None:
            with contextlib.suppress(httpx.TransportError, TimeoutError):
                async with asyncio.timeout(NOTIFY_TIMEOUT_S):
                    response = await self.transports[server].handle_async_request(request)
                    await response.aread()

        def start() -> None:
            if self._is_closed or unless():
                return
            task = asyncio.create_task(send())
            self._notifying.add(task)
            task.add_done_callback(self._notifying.discard)

        # Wait a moment first. Every call is cancelled when the process ends, and no task should be
        # started then.
        loop = asyncio.get_running_loop()
        loop.call_soon(loop.call_later, NOTIFY_DELAY_S, start, context=Context())

    async def take_trial_lease(self, rollout_id: str) -> bool:
        """Return False if a call of another rollout, on any worker, is on trial."""
        server, request = self._lease_request("PUT", rollout_id)
        with contextlib.suppress(httpx.TransportError, TimeoutError):
            async with asyncio.timeout(NOTIFY_TIMEOUT_S):
                response = await self.transports[server].handle_async_request(request)
                await response.aread()
            return response.status_code != httpx.codes.CONFLICT
        return True

    def return_trial_lease(self, rollout_id: str) -> None:
        self.notify(*self._lease_request("DELETE", rollout_id))

    def _lease_request(self, method: str, rollout_id: str) -> tuple[str, httpx.Request]:
        server = min(self.services[self.policy])
        url = self._url(server, wire.TRIAL.encode())
        return server, httpx.Request(method, url, headers={wire.ROLLOUT: rollout_id})

    async def aclose(self) -> None:
        """Cancel the notifications, and close the connections."""
        self._is_closed = True
        for task in self._notifying:
            task.cancel()
        await asyncio.gather(*self._notifying, return_exceptions=True)
        for transport in set(self.transports.values()):
            await transport.aclose()

    async def check_links(self, message: recovery.CheckLinks) -> recovery.Links:
        """Probe the servers that are being called or have failed, and list the silent ones."""

        async def probe(server: str) -> None:
            """Send one request, and record whether the server responded in time."""
            # Any response will do, so the refusal that it gets without a token is enough.
            request = httpx.Request("GET", join_url(self.urls[server], wire.CAPABILITIES.encode()))
            before = self.responses[server]
            with contextlib.suppress(httpx.RequestError, TimeoutError):
                async with asyncio.timeout(message.timeout_s):
                    await (await self.transports[server].handle_async_request(request)).aread()
                self.responses[server] += 1
            # The probe may wait behind many calls, whose responses show that the link works.
            if self.responses[server] == before:
                self.failing.add(server)
            else:
                self.failing.discard(server)

        suspects = sorted((self.canceller.servers_in_flight() | self.failing) & self.urls.keys())
        await asyncio.gather(*map(probe, suspects))
        return recovery.Links(tuple(name for name in suspects if name in self.failing))

    def set_lost_servers(self, lost: Iterable[str]) -> None:
        """Set which servers are lost, and end the calls in flight to them."""
        self._lost = frozenset(lost)
        for server in self._lost:
            self.canceller.interrupt(server)

    def forget(self, rollout_id: str) -> None:
        """Forget the rollout's group, and which replacement replicas it was moved to."""
        self.groups.pop(rollout_id, None)
        self._displaced.pop(rollout_id, None)

    def reset_routes(self) -> None:
        """Route every rollout to its default replica again, after a restore."""
        self._lost, self._displaced = frozenset(), {}

    def url_for(self, service: str, rollout_id: str, route: bytes) -> httpx.URL:
        """Return a call's URL. Raises Refused(bad_request) if the route could escape its base."""
        return self._url(self.server_for(service, rollout_id), route)


def _authority(url: httpx.URL) -> tuple[str, str, int | None]:
    """Return the URL's scheme, host and port, with localhost as 127.0.0.1."""
    return url.scheme, "127.0.0.1" if url.host == "localhost" else url.host, url.port
