"""The background requests of a server that runs rollouts."""

from __future__ import annotations

import asyncio

import httpx

from quiesce.checks import virtual_time
from quiesce.servers.runs.service_router import NOTIFY_DELAY_S, ServiceRouter


def test_no_notification_outlives_its_router():
    events = []

    async def hang(request):
        events.append(request.url.path)
        try:
            await asyncio.Event().wait()
        finally:
            events.append("ended")

    async def main():
        router = ServiceRouter({"policy": "http://policy"}, httpx.MockTransport(hang), "policy")
        router.notify("policy", httpx.Request("DELETE", "http://policy/sent"))
        await asyncio.sleep(2 * NOTIFY_DELAY_S)
        router.notify("policy", httpx.Request("DELETE", "http://policy/scheduled"))
        await router.aclose()
        await asyncio.sleep(2 * NOTIFY_DELAY_S)
        assert events == ["/sent", "ended"]

    virtual_time.run(main())
