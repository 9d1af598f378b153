import httpx
import pytest

from quiesce.participants.gym.protocol.recovery import CheckLinks
from quiesce.servers.runs.service_router import ServiceRouter


@pytest.mark.parametrize(("responses", "unreachable"), [(0, ("policy",)), (1, ())])
async def test_a_link_works_if_calls_are_answered_while_its_probe_waits(responses, unreachable):
    def time_out(_):
        router.responses["policy"] += responses
        raise TimeoutError

    router = ServiceRouter({"policy": "http://policy"}, httpx.MockTransport(time_out), "policy")
    async with router.canceller.calling("policy"):
        assert (await router.check_links(CheckLinks(timeout_s=60))).unreachable == unreachable
