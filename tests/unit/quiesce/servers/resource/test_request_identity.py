"""The names by which an app without a codec identifies its sessions."""

from __future__ import annotations

from quiesce.participants.gym.protocol.wire import RunId
from quiesce.servers.resource.calls import unique_name
from quiesce.servers.resource.request_log import RequestLog
from quiesce.servers.resource.sessions import ResourceSession


def test_a_rewound_session_never_has_the_name_of_one_that_was_dropped():
    def name_after_a_rewind():
        session = ResourceSession(RunId(1, 0), 0)
        session.log = RequestLog(seed="the same seed")
        session.note_rewind()
        return unique_name("p0_g0", session, 0)

    assert name_after_a_rewind() != name_after_a_rewind()
