"""An episode of verifiers that release 0.2.0 saved keeps all its replies.

`episode.json` is the journal that the release recorded for `converse`, just before its end.
"""

import json

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.saved.agents import SavedRun
from quiesce.servers.agent.external import EpisodeRequest, ExternalEpisode
from quiesce.storage.journal.journal import Journal
from quiesce.storage.journal.records import decode_journal
from quiesce.util.jsontext import digest_of
from tests.gym_protocol import reply_of
from tests.gym_world import GymHarness
from tests.released import HERE


async def converse(episode):
    text = "Ask."
    for is_turn in (False, True, False, True):
        body = json.dumps({"messages": [{"role": "user", "content": text}]}).encode()
        request = EpisodeRequest("POST", "/v1/chat/completions", {}, body, is_turn)
        reply = await episode.call_model(request)
        text = json.loads(reply.body)["choices"][0]["message"]["content"]
    return text


async def test_a_released_episode_keeps_its_turns_and_its_untrained_replies(tmp_path):
    journal = Journal(decode_journal(json.loads((HERE / "8ccfb996/episode.json").read_text())))
    world = GymHarness(tmp_path, lambda *_: ExternalEpisode(converse).result())
    saved = SavedRun("p0_g0", wire.RunId(1, 1), 0, digest_of({}), journal)
    world.agent._rollouts.put("p0_g0", saved)
    expect = {"expect": "continuation", "expect_call": "call-2"}
    reply = reply_of(await world.start("p0_g0", task={}, attempt_index=1, **expect))
    assert (reply.result, reply.rows) == (4 * "reply to " + "Ask.", journal.rows())
    assert not world.upstream.asked
