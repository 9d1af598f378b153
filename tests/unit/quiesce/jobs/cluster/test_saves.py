"""The saves of a job with simulated nodes."""

from benchmarks.simulated_nodes import Nodes, simulate
from quiesce.participants.gym.protocol import recovery


async def test_a_save_reaches_the_servers_through_the_relays(tmp_path, monkeypatch):
    routes = []
    respond = Nodes._respond_directly

    def note_and_respond(nodes, request):
        routes.append(request.url.path)
        return respond(nodes, request)

    monkeypatch.setattr(Nodes, "_respond_directly", note_and_respond)
    assert len(await simulate(tmp_path / "root", 3, repeats=1)) == 1
    assert recovery.SYNC_LOG not in routes
