"""Release 1 of the MCP SDK. tests/environments covers release 2."""

from collections import defaultdict
from types import SimpleNamespace

import pytest

from quiesce.gym import ResourceServer
from quiesce.testing import check_loop

pytestmark = [pytest.mark.frameworks, pytest.mark.filterwarnings("ignore")]


@pytest.mark.parametrize("mode", ["export", "replay"])
def test_a_session_continues_at_every_turn(mode):
    from mcp import ClientSession
    from mcp.client.streamable_http import streamable_http_client
    from mcp.server.fastmcp import Context, FastMCP

    def counter(root, token):
        server, counts = FastMCP("counter"), defaultdict(int)

        @server.tool()
        def count(context: Context) -> int:
            rollout = context.request_context.request.headers["x-quiesce-rollout"]
            counts[rollout] += 1
            return counts[rollout]

        codec = SimpleNamespace(
            export_session=counts.get,
            import_session=counts.__setitem__,
            drop_session=lambda rollout: counts.pop(rollout, None),
        )
        app, codec = server.streamable_http_app(), codec if mode == "export" else None
        return ResourceServer("counter", app, codec, mode=mode, root=root, token=token)

    async def loop(task, http):
        async with (
            streamable_http_client("http://counter/mcp", http_client=http) as (reads, writes, _),
            ClientSession(reads, writes) as session,
        ):
            await session.initialize()
            for expected in "123":
                await http.post("http://policy/v1/completions", json={"prompt": expected})
                assert (await session.call_tool("count")).content[0].text == expected

    assert len(check_loop(loop, model=["go"] * 3, servers=[counter]).cuts) == 3
